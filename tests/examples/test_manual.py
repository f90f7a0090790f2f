"""The Python programs of the newest release's manual still work, with and without TLS.

tests/test_docs.py runs those of today's manual without TLS.
"""

import os
import re
import subprocess
import sys

import pytest

from tests.examples.running import Program, check_program, current_programs, released_programs
from tests.processes import StoreProcess
from tests.released.breaks import BREAKS
from tools.harness import released

pytestmark = pytest.mark.slow

CURRENT = current_programs()
RELEASED = released_programs()
CHANGED = [name for name, program in RELEASED.items() if program not in CURRENT.values()]
"""The released programs that are not in today's manual."""
WRAP_IN_TLS = """
import os, pathlib
from twisted.internet import endpoints, ssl

def with_tls(endpoint):
    files = {path.name: path.read_bytes() for path in pathlib.Path(os.environ["MADKV_CERTIFICATES"]).glob("*.*")}
    mine = ssl.PrivateCertificate.loadPEM(files["client.pem"] + files["client.key"])
    options = ssl.optionsForClientTLS("127.0.0.1", ssl.Certificate.loadPEM(files["ca.pem"]), mine)
    return endpoints.wrapClientTLS(options, endpoint)
"""
"""What wire.md tells the reader to add to an AMP script. Other programs find their certificate by themselves."""


def check(program: Program, machine: StoreProcess) -> None:
    code = program.code
    if "MADKV_CERTIFICATES" in os.environ and "connectProtocol(TCP4" in code:
        code = WRAP_IN_TLS + re.sub(r"TCP4ClientEndpoint\(.*?\)", r"with_tls(\g<0>)", code)
    check_program(program._replace(code=code), machine.address)


@pytest.mark.gate
@pytest.mark.parametrize("name", CHANGED)
def test_a_released_program_does_what_its_comments_say(name: str, machine: StoreProcess) -> None:
    if f"programs: {name}" in BREAKS:
        with pytest.raises(AssertionError):
            check(RELEASED[name], machine)
    else:
        check(RELEASED[name], machine)


@pytest.mark.parametrize("name", CURRENT)
@pytest.mark.parametrize("machine", ["tls"], indirect=True)
def test_a_program_does_the_same_with_tls(name: str, machine: StoreProcess) -> None:
    check(CURRENT[name], machine)


@pytest.mark.usefixtures("git_history")
@pytest.mark.parametrize("program", ["controller", "cron"])
def test_a_released_example_passes_its_own_tests(program: str, tmp_path) -> None:
    for name in f"{program}.py", f"test_{program}.py":
        (tmp_path / name).write_text(released.manual(released.NEWEST)[f"examples/{name}"])
    subprocess.run([sys.executable, "-m", "twisted.trial", f"test_{program}"], cwd=tmp_path, check=True)


@pytest.mark.gate
@pytest.mark.usefixtures("git_history")
def test_the_programs_of_the_release_are_found() -> None:
    """Without the Git history there would silently be none. Then this test is skipped, or fails on CI."""
    assert RELEASED
    examples = {path for path in released.manual(released.NEWEST) if path.startswith("examples/")}
    tested = "controller counter cron fencing job_queue rate_limiter scheduler web_service".split()
    tested += ["test_controller", "test_cron"]
    assert examples == {f"examples/{name}.py" for name in tested}
