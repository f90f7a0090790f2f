"""Commands that run as process 1 of a container obey SIGTERM, which the kernel discards unless it has a handler."""

import psutil
import pytest

from tests.isolation import unshare
from tests.processes import Process, free_address, madkv_command

pytestmark = pytest.mark.slow


@pytest.mark.gate
@pytest.mark.parametrize(
    ("words", "moment", "statuses"),
    [
        ("start {address} --dir {directory}", r"madkv\.cli\.options$", (143, 0)),  # 0 if it has got further meanwhile
        ("watch a/ --address {address}", "^madkv.*{address}", (143,)),
        ("lock a --address {address} -- true", "^madkv.*{address}", (143,)),
    ],
)
def test_sigterm_ends_a_command_that_is_starting_or_waiting(tmp_path, words, moment, statuses):
    values = {"address": free_address(), "directory": tmp_path}
    python, *rest = madkv_command(*words.format(**values).split())
    container = unshare("--pid", "--kill-child", "--mount-proc")
    with Process([*container, python, "-X", "importtime", *rest]) as process:
        process.wait_for(moment.format(**values))
        psutil.Process(process.pid).children()[0].terminate()
        assert process.wait() in statuses
        assert "Traceback" not in process.output
