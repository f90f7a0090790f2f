"""An archived store of 0.3.0 with declared programs and gateway data, and a check that this version serves it.

    python -m tests.released.declared                 creates a missing archive; never regenerate an existing one
    python -m tests.released.declared DIRECTORY       starts an unpacked store with this version, and verifies it

As in stores.py, both run in a new network namespace, and the archive's keys and secrets are throwaway test values.
"""

import secrets
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from madkv.errors import Denied
from madkv.levels import FLOOR
from tests.gateway.programs import patient
from tests.processes import ROOT, madkv
from tests.released.content import DAY_SECONDS
from tests.released.directories import add_file
from tests.released.machines import MixedMachines, command, run
from tests.released.restricted import FIRST, FLUSH, client_with, enrol
from tests.released.stores import BACKUP, FLUSHED, LOGGED, archive_of, install_timeless
from tools.common import namespace
from tools.harness import released
from tools.harness.gateway import RespClient, running_gateway

ARCHIVE = archive_of(released.FIFTH, "declared")
PROGRAMS = "web", "former"
"""Both are declared, and `former` is then revoked."""
BINARY = b"\xffmadkv:hash\n\0\r\n"
"""A string that begins like a stored container."""
VALUES = {
    "string": (["SET", b"text"], ["GET"], b"text"),
    "string:binary": (["SET", BINARY], ["GET"], BINARY),
    "string:integer": (["INCRBY", -7], ["GET"], b"-7"),
    "string:float": (["INCRBYFLOAT", "0.1"], ["GET"], b"0.1"),
    "hash": (["HSET", "b", BINARY, "", "", "a", 1], ["HGETALL"], [b"b", BINARY, b"", b"", b"a", b"1"]),
    "set": (["SADD", "a", BINARY, ""], ["SMISMEMBER", "a", BINARY, "", "b"], [1, 1, 1, 0]),
    "zset": (
        ["ZADD", "inf", "c", "2.5", BINARY, "2.5", "b", "-inf", "", "-1e9", "a"],
        ["ZRANGE", 0, -1, "WITHSCORES"],
        [b"", b"-inf", b"a", b"-1000000000", b"b", b"2.5", BINARY, b"2.5", b"c", b"inf"],
    ),
    "list": (["RPUSH", "b", "", BINARY, "b"], ["LRANGE", 0, -1], [b"b", b"", BINARY, b"b"]),
}
"""For each key, which begins with its type: the command that writes it, one that reads it, and the reply."""


@contextmanager
def gateway(installed: Path | None, address: str, log: Path) -> Iterator[RespClient]:
    """Yield a connection to a gateway whose databases 0 and 1 are `web/0/` and `web/1/`."""
    program = patient() if installed is None else command(installed)
    (password := log.with_suffix(".password")).write_text("open sesame")
    options = "--prefix", "web/0/", "--prefix", "web/1/", "--password-file", password
    with running_gateway(address, log, *options, program=program) as server, RespClient(server.port) as call:
        assert call("AUTH", "open sesame") == "OK"
        yield call


def write_values(call: RespClient, prefix: str) -> None:
    """Write VALUES to both databases. In database 1, they have a TTL of a day."""
    for database in (0, 1):
        call("SELECT", database)
        for key, ((name, *arguments), _, _) in VALUES.items():
            call(name, prefix + key, *arguments)
            if database:
                call("EXPIRE", prefix + key, DAY_SECONDS)


def verify_values(call: RespClient, *prefixes: str) -> None:
    """Check that the databases hold exactly what `write_values` wrote under these prefixes."""
    for database in (0, 1):
        assert call("SELECT", database) == "OK"
        assert call("DBSIZE") == len(prefixes) * len(VALUES)
        for prefix in prefixes:
            for key, (_, (name, *arguments), reply) in VALUES.items():
                assert call(name, prefix + key, *arguments) == reply, key
                assert call("TYPE", prefix + key) == key.partition(":")[0]
                seconds = call("TTL", prefix + key)
                assert DAY_SECONDS - 3600 < seconds <= DAY_SECONDS if database else seconds == -1, key


def declarations(root: Path) -> list[str]:
    """Return the options of `madkv start` that declare PROGRAMS."""
    return [f"--program={name},write={name}/,read=config/,secret-file={root}/{name}.secret" for name in PROGRAMS]


def populate(machines: MixedMachines, installed: Path) -> None:
    """Start a store, enrol and revoke programs, and write VALUES before and after a flush."""
    root = machines.root
    root.mkdir()
    for name in PROGRAMS:
        (root / f"{name}.secret").write_text(secrets.token_hex(32))
    machines.launch([0], installed, machines.managers, "--secure", *declarations(root))
    machines.wait_until_healthy()
    for name in PROGRAMS:
        enrol(installed, root / name, ["--secret-file", f"{root}/{name}.secret"])
    with client_with(root / "web"), gateway(installed, FIRST, root.parent / "gateway.log") as call:
        write_values(call, FLUSHED)
    machines.shut_down(0)
    for node in ("m.0", "s0.0"):
        subprocess.run([*released.python(installed, FLUSH), machines.directory(0) / node], cwd=ROOT, check=True)
    machines.launch([0], installed, *declarations(root))
    machines.wait_until_healthy()
    run(installed, "revoke", "former", "--managers", FIRST)
    with client_with(root / "web"), gateway(installed, FIRST, root.parent / "gateway.log") as call:
        write_values(call, LOGGED)
        verify_values(call, FLUSHED, LOGGED)


def make(scratch: Path) -> None:
    """Populate a store using 0.3.0, kill it, and archive it with the programs' files and a backup."""
    installed = install_timeless(scratch / "released", released.FIFTH)
    with MixedMachines(scratch / "store", [FIRST], tls=True) as machines:
        populate(machines, installed)
        run(installed, "backup", machines.root / BACKUP, "--managers", FIRST)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for path in sorted(filter(Path.is_file, machines.root.rglob("*"))):
            add_file(archive, path, machines.root)


def verify(root: Path) -> None:
    """Check that certificates and secrets still give exactly their rights, and that the gateway serves its data."""
    with MixedMachines(root, [FIRST], tls=True) as machines:
        run(None, "check", machines.directory(0))
        machines.launch([0], None, *declarations(root))
        machines.wait_until_healthy()
        machines.wait_for_level(FLOOR)
        with client_with(root / "web"), gateway(None, FIRST, root / "gateway.log") as call:
            verify_values(call, FLUSHED, LOGGED)
        enrol(None, root / "web-again", ["--secret-file", f"{root}/web.secret"])
        for name in ("web", "web-again"):
            with client_with(root / name) as store:
                assert store.get(f"web/0/{FLUSHED}string") == b"text"
                assert store.get("config/missing") is None
                with pytest.raises(Denied):
                    store.put("config/missing", "")
        with client_with(root / "former") as store, pytest.raises(Denied, match="was revoked"):
            store.get("former/key")
        secret = "--secret-file", root / "former.secret"
        done = madkv("certificates", "--join", FIRST, *secret, "--dir", root / "former-again")
        assert done.returncode and "revoked" in done.stderr, done


def main() -> None:
    namespace.enter("MADKV_STORES_NAMESPACE", ["--net"], "ip link set lo up")
    if sys.argv[1:]:
        verify(Path(sys.argv[1]))
    elif not ARCHIVE.exists():
        with tempfile.TemporaryDirectory(prefix="madkv-stores-") as scratch:
            make(Path(scratch))


if __name__ == "__main__":
    main()
