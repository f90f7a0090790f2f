"""The output and exit status of `madkv watch`."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest
from twisted.internet.defer import CancelledError
from twisted.internet.task import Clock

from madkv import Change, cli
from madkv.client.blocking import BlockingClient
from madkv.contrib.twisted_testing import InMemoryStore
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


def printed(count: int, server: ServerProcess, *words: str) -> list[dict[str, Any]]:
    """Return the first lines of `madkv watch`, which are JSON."""
    lines: list[str] = []

    def print_some(line: str, flush: bool) -> None:
        lines.append(line)
        if len(lines) == count:
            raise EOFError

    with pytest.MonkeyPatch.context() as patch, pytest.raises(EOFError):
        patch.setattr(watch, "print", print_some, raising=False)
        cli.main(["watch", "--server", server.address, *words])
    return list(map(json.loads, lines))


def test_it_goes_on_after_a_position_that_it_has_printed(server: ServerProcess) -> None:
    with BlockingClient(server.address) as client:
        version = client.put_if("resumed.a", "1", version=0)
        start, put = printed(2, server, "resumed.", "--json")
        client.delete("resumed.a")
    [delete] = printed(1, server, "resumed.", "--json", "--after", put["position"])
    assert len({each.pop("position") for each in (start, put, delete)}) == 3
    assert start == {"type": "start"}
    flags = {"merged": False, "repeat": False}
    assert put == {"type": "put", "key": "resumed.a", "value": "1", "version": str(version), **flags}
    assert delete == {"type": "delete", "key": "resumed.a", "version": "0", **flags}


def test_the_position_of_an_idle_prefix_advances(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "IDLE_SECONDS", 0.01)
    with BlockingClient(server.address) as client:
        client.put("idle.a", "1")
        _, put = printed(2, server, "idle.", "--idle-positions")
        client.put("unrelated", "1")
        [idle] = printed(1, server, "idle.", "--idle-positions", "--after", put["position"])
        client.put("idle.b", "2")
    assert idle.keys() == {"type", "position"} and idle["type"] == "idle"
    assert idle["position"] != put["position"]
    [later] = printed(1, server, "idle.", "--idle-positions", "--after", idle["position"])
    assert later["key"] == "idle.b"


def test_json_flags_a_write_that_comes_again_after_a_start_marker() -> None:
    store = InMemoryStore(Clock())
    client = store.client()
    changes: list[Change] = []

    def watch_briefly(after: str | None) -> None:
        following = client.watch(after=after).each(changes.append)
        store.advance()
        following.addErrback(lambda failure: failure.trap(CancelledError))
        following.cancel()

    client.put_many({"had": "1", "gone": "1"})
    store.advance()
    watch_briefly(None)
    client.delete("gone")
    client.put("new", "1")
    store.advance()
    store.force_gap(forget_deletions=True)
    watch_briefly(changes[-1].position)
    store.close()
    lines = [json.loads(watch._as_json(change)) for change in changes[-2:]]
    assert [(line["key"], line["repeat"]) for line in lines] == [("had", True), ("new", False)]


def test_a_damaged_position_is_refused(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["watch", "--after", "AAAA", "--server", free_address()]) == 2
    assert capfd.readouterr() == ("", "madkv: 'AAAA' is not a position, or it is damaged\n")
