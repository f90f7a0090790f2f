"""The site of docs/use/celery.md works as the page shows it, on a store with TLS, and with restricted rights."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.contrib.celery.running import WAIT
from tests.examples.running import reader_environment
from tests.processes import ROOT, Process, StoreProcess, madkv

PAGE = (ROOT / "docs/use/celery.md").read_text()
VIEW = f"""
import django
from shop.celery import add
django.setup()
from django.core.cache import cache
from madkv.contrib.django import SessionStore
SessionStore().create()
print(cache.get_or_set("sum", add.delay(2, 3).get({WAIT})), len(add.app.control.ping(limit=1, timeout={WAIT})))
"""


@pytest.mark.gate
def test_the_guide_ends_with_a_working_site(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").write_text("from .celery import app\n")
    (tmp_path / "shop/settings.py").write_text("SECRET_KEY = 'test'\n")
    with StoreProcess(tmp_path / "data", "--secure") as machine:
        for name, code in re.findall(r"```py\n# (\S+)\n(.*?)```", PAGE, re.DOTALL):
            with (tmp_path / name).open("a") as file:
                file.write(code.replace("127.0.0.1:3777", machine.address))
        rights = PAGE.partition("It needs the right to write")[2].partition("for step 5")[0]
        options = [f"--write={prefix}" for prefix in re.findall("`(.*?)`", rights)]
        invited = madkv("invite", "web", *options, "--dir", tmp_path / "data")
        assert invited.returncode == 0, invited
        secret = invited.stdout.split()[-1]
        joined = madkv("certificates", "--join", machine.address, "--secret", secret, "--dir", tmp_path / "web")
        assert joined.returncode == 0, joined
        env = reader_environment() | {"MADKV_CERTIFICATES": str(tmp_path / "web")}
        command = ["celery", "-A", "shop", "worker", "-c", "1", "-l", "info"]
        with Process(command, env, cwd=tmp_path) as worker:
            worker.wait_for(r" ready\.")
            view = subprocess.run([sys.executable, "-c", VIEW], env=env, cwd=tmp_path, capture_output=True, text=True)
            assert view.stdout == "5 1\n", view.stderr + worker.output
        assert not re.search("Traceback|may not", worker.output)
