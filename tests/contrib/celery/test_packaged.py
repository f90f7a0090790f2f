"""An application that was written for Redis, and whose operator can only set variables."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from madkv import BlockingClient
from tests.contrib.celery.running import WAIT
from tests.processes import Process

pytestmark = pytest.mark.slow

URL = "madkv:///shop"
APPLICATION = """
from celery import Celery

app = Celery("packaged", broker="redis+socket:///nowhere", backend="redis+socket:///nowhere")
app.conf.broker_transport_options = {"global_keyprefix": "", "queue_order_strategy": "priority"}
app.conf.beat_schedule = {"often": {"task": "packaged.echo", "schedule": 0.2, "args": ["from beat"]}}

@app.task
def echo(value):
    return value
"""


@pytest.fixture
def variables(madkv_store: BlockingClient, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "packaged.py").write_text(APPLICATION)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    return {**os.environ, "PYTHONPATH": path, "CELERY_LOADER": "madkv.contrib.celery:Loader"}


def python(variables: dict[str, str], *words: str) -> str:
    done = subprocess.run([sys.executable, *words], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def celery(variables: dict[str, str], *words: str) -> Process:
    urls = {"CELERY_BROKER_URL": URL, "CELERY_RESULT_BACKEND": URL}
    return Process([sys.executable, "-m", "celery", "-A", "packaged", *words, "-l", "info"], variables | urls)


def test_a_worker_beat_and_a_web_process_follow_the_variables(variables: dict[str, str], tmp_path: Path) -> None:
    with celery(variables, "worker", "-c", "1") as worker, celery(variables, "beat", "-s", str(tmp_path / "schedule")):
        worker.wait_for("succeeded.*from beat")
        variables.update(CELERY_BROKER_URL=URL, CELERY_RESULT_BACKEND=URL)
        assert python(variables, "-c", f"import packaged; print(packaged.echo.delay(5).get({WAIT}))") == "5\n"


def test_the_command_needs_no_application_and_still_reads_celeryconfig(
    variables: dict[str, str], madkv_store: BlockingClient, tmp_path: Path
) -> None:
    (tmp_path / "celeryconfig.py").write_text("task_default_queue = 'configured'")
    python(variables, "-m", "celery", "-b", URL, "call", "any")
    assert madkv_store.queue("celery/shop/queues/configured").counts().ready == 1
    python(variables, "-m", "celery", "-b", URL, "--result-backend", URL, "-A", "packaged", "call", "any")
    assert madkv_store.queue("celery/shop/queues/celery").counts().ready == 1


def test_a_worker_refuses_to_serve_several_queues_in_a_strict_order(variables: dict[str, str]) -> None:
    with celery(variables, "worker", "-P", "solo", "-Q", "urgent,bulk", "--without-mingle") as worker:
        worker.wait_for("does not support queue_order_strategy.*one worker for each queue")
        assert worker.wait() != 0


def test_such_a_worker_survives_a_queue_that_is_added_later(variables: dict[str, str]) -> None:
    program = "import packaged as p; p.app.control.add_consumer('bulk'); p.echo.apply_async(['added'], queue='bulk')"
    with celery(variables, "worker", "-P", "solo", "--without-mingle") as worker:
        worker.wait_for(r" ready\.")
        python(variables | {"CELERY_BROKER_URL": URL, "CELERY_RESULT_BACKEND": URL}, "-c", program)
        worker.wait_for("succeeded.*added")
