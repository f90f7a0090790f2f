"""Runs commands on a real spread store, and reads its pairs and its servers."""

from pathlib import Path

from madkv import BlockingClient
from tests.processes import madkv

PAIRS = {b"%s/%03d" % (prefix, number): bytes(100) for prefix in (b"jobs", b"web") for number in range(300)}


def run(address: str, *words: str | Path) -> str:
    done = madkv(*words, "--address", address)
    assert done.returncode == 0, done
    return done.stdout


def pairs_at(address: str) -> dict[bytes, bytes]:
    with BlockingClient(address) as client:
        return dict(client.scan(b"a", b"z"))


def servers_in(root: Path) -> list[str]:
    return sorted(path.name for path in root.glob("s[0-9]*"))
