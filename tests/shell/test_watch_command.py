"""The output and exit status of `madkv watch`."""

import json
import os
import subprocess
import sys

import pytest

from madkv import cli
from madkv.client.blocking import BlockingClient
from madkv.shell import watch
from tests.processes import ServerProcess, free_address


@pytest.mark.gate
def test_it_prints_pairs_and_changes(server: ServerProcess) -> None:
    """The command flushes each line, works on an ASCII-only terminal, and exits if its reader closes the pipe."""
    environment = {**os.environ, "PYTHONIOENCODING": "ascii:strict"}
    command = [sys.executable, "-m", "madkv.cli", "watch", "--server", server.address, "seen."]
    with BlockingClient(server.address) as client:
        client.put(b"seen.a", b"1")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
            assert process.stdout is not None
            lines = iter(process.stdout.readline, "")
            assert [next(lines), next(lines)] == ["START\n", "PUT seen.a 1\n"]
            client.put(b"unseen", b"2")
            client.put(b"seen.b", b"two words\n\xe9\xc3\xa9\xc2\x85")
            assert next(lines) == 'PUT seen.b "two words\\n\\xe9\\xc3\\xa9\\xc2\\x85"\n'
            client.delete(b"seen.a")
            assert next(lines) == "DELETE seen.a\n"
            process.stdout.close()
            assert process.wait() == 1


def test_an_oversized_prefix_is_refused(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["watch", "x" * 512, "--server", free_address()]) == 2
    assert capfd.readouterr() == ("", "madkv: the bounds of a range have at most 511 bytes; one has 512\n")


def test_it_goes_on_after_a_position_that_it_has_printed(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    def printed(count: int, *words: str) -> list[dict[str, object]]:
        lines: list[str] = []

        def print_some(line: str, flush: bool) -> None:
            lines.append(line)
            if len(lines) == count:
                raise EOFError

        monkeypatch.setattr(watch, "print", print_some, raising=False)
        with pytest.raises(EOFError):
            cli.main(["watch", "resumed.", "--json", "--server", server.address, *words])
        return list(map(json.loads, lines))

    with BlockingClient(server.address) as client:
        version = client.put_if("resumed.a", "1", version=0)
        start, put = printed(2)
        client.delete("resumed.a")
    [delete] = printed(1, "--after", str(put["position"]))
    assert len({each.pop("position") for each in (start, put, delete)}) == 3
    assert start == {"type": "start"}
    assert put == {"type": "put", "key": "resumed.a", "value": "1", "version": str(version), "merged": False}
    assert delete == {"type": "delete", "key": "resumed.a", "version": "0", "merged": False}


def test_a_damaged_position_is_refused(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["watch", "--after", "AAAA", "--server", free_address()]) == 2
    assert capfd.readouterr() == ("", "madkv: 'AAAA' is not a position, or it is damaged\n")
