"""All clients, commands and backends with a limited program's certificate, on a store of two partitions."""

import asyncio
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import pytest_twisted
from twisted.internet import reactor

from madkv import AsyncClient, BlockingClient, Denied, TLSFiles, TwistedClient
from madkv.contrib.django import MadKVCache
from madkv.contrib.limits import MadKVStorage
from madkv.pki.authority import files, options_of
from madkv.raft.messages import EntryKind
from madkv.state.operations import AssignRanges, SetRights, decode
from tests.e2e import limited_program
from tests.needs import need
from tests.processes import COMMAND_SECONDS_MAX, StoreProcess, madkv
from tests.released.directories import opened
from tools.fixtures.stores import log_of
from tools.harness import released

pytestmark = pytest.mark.slow

RIGHTS = {
    "web": ("--write", "web/", "--write", "django/web/", "--write", "limits/web/", "--read", "config/"),
    "nightly": ("--read-all",),
}


class Store(NamedTuple):
    address: str
    root: Path

    def tls(self, program: str = "web") -> TLSFiles:
        return files(self.root / program, "client")

    def options(self, program: str = "web") -> tuple[str, ...]:
        return "--address", self.address, *options_of(self.root / program, "client")


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    root = tmp_path_factory.mktemp("store")
    with StoreProcess(root / "data", "--secure", "--splits", "web/m") as process:
        for program, rights in RIGHTS.items():
            invitation = madkv("invite", program, *rights, "--dir", root / "data")
            assert invitation.returncode == 0, invitation
            assert madkv(*shlex.split(invitation.stdout)[1:], "--dir", root / program).returncode == 0
        with BlockingClient(process.address, tls=files(root / "data" / "tls", "client")) as operator:
            operator.put_many({"config/a": "c", "other/a": "secret"})
        yield Store(process.address, root)


@pytest.mark.gate
def test_the_blocking_client_is_limited_to_the_programs_rights(store: Store) -> None:
    limited_program.main(store.address, str(store.root / "web"), "Denied")


@pytest.mark.gate
def test_the_last_released_client_gets_denials_as_invalid_argument(store: Store) -> None:
    need("history")
    code = f"import runpy; runpy.run_path({limited_program.__file__!r}, run_name='__main__')"
    command = released.python(released.shared(released.THIRD), code)
    subprocess.run([*command, store.address, store.root / "web", "InvalidArgument"], check=True, timeout=120)


@pytest.mark.gate
def test_a_denied_call_does_not_fail_those_that_share_its_message(store: Store) -> None:
    async def work() -> None:
        async with AsyncClient(store.address, tls=store.tls()) as client:
            keys = "web/c", "other/a", "web/d"
            for calls in [client.put(key, "1") for key in keys], [client.get(key) for key in keys]:
                outcomes: list[Any] = await asyncio.gather(*calls, return_exceptions=True)
                assert [isinstance(each, Denied) for each in outcomes] == [False, True, False]
            assert outcomes[::2] == [b"1", b"1"]

    asyncio.run(work())


@pytest.mark.gate
@pytest_twisted.ensureDeferred
async def test_the_twisted_client_is_limited_to_the_programs_rights(store: Store) -> None:
    client = TwistedClient(reactor, store.address, tls=store.tls())
    try:
        assert await client.get("config/a") == b"c"
        with pytest.raises(Denied, match="program web may not write the key 'config/a'"):
            await client.put("config/a", "x")
    finally:
        await client.close()


@pytest.mark.gate
def test_the_commands_and_the_line_client_are_limited_to_the_programs_rights(store: Store) -> None:
    assert madkv("get", "config/a", *store.options()).stdout.strip() == "c"
    for words in ("put", "config/a", "x"), ("list", "other/"), ("watch", "other/"):
        done = madkv(*words, *store.options())
        assert done.returncode and "program web may not" in done.stderr, done
    command = [sys.executable, "-m", "madkv.client", "--server", store.address, *store.options()[2:]]
    lines = "GET other/a\nGET config/a\n"
    done = subprocess.run(command, input=lines, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX)
    assert done.stdout == "GET config/a c\n" and "line 1: program web may not read the key 'other/a'" in done.stderr


@pytest.mark.gate
def test_the_cache_and_rate_limit_backends_work_only_within_the_programs_prefix(store: Store) -> None:
    cache = MadKVCache(store.address, {"KEY_PREFIX": "web", "OPTIONS": {"tls": store.tls()}})
    storage = MadKVStorage(f"madkv://{store.address}", key_prefix="web", tls=store.tls())
    try:
        cache.set_many({"a": 1, "b": 2})
        assert cache.incr("a") == 2 and cache.touch("b", 5) and cache.get_many(["a", "b"]) == {"a": 2, "b": 2}
        cache.clear()
        assert storage.check() and storage.incr("k", 60) == 1 and storage.acquire_entry("k", 1, 60)
        assert storage.acquire_sliding_window_entry("k", 1, 60) and storage.reset()
        with pytest.raises(Denied):
            MadKVCache(store.address, {"KEY_PREFIX": "shop", "OPTIONS": {"tls": store.tls()}}).set("a", 1)
    finally:
        cache.store.close()


@pytest.mark.gate
def test_a_read_only_program_makes_backups_and_exports(store: Store, tmp_path: Path) -> None:
    assert madkv("backup", tmp_path / "backup", *store.options("nightly")).returncode == 0
    assert madkv("check", tmp_path / "backup").returncode == 0
    refused = madkv("backup", tmp_path / "refused", *store.options())
    assert refused.returncode and "program web may not read all keys" in refused.stderr, refused
    assert not (tmp_path / "refused").exists()
    whole, part = madkv("export", *store.options("nightly")), madkv("export", "config/", *store.options())
    assert "secret" in whole.stdout and "config/a" in part.stdout and "secret" not in part.stdout, (whole, part)
    (tmp_path / "export").write_text(whole.stdout)
    imported = madkv("import", tmp_path / "export", *store.options("nightly"))
    assert imported.returncode and "program nightly may not write" in imported.stderr, imported
    assert "again" not in imported.stderr
    assert madkv("export", *store.options()).stderr.endswith("program web may not read all keys\n")


@pytest.mark.gate
def test_a_new_partition_has_its_table_before_it_owns_a_key(tmp_path: Path) -> None:
    with StoreProcess(tmp_path, "--secure") as process:
        process.stop()
    storage = opened(tmp_path / "s0.0")[0]
    try:
        entries = [entry for entry in log_of(storage) if entry.kind is EntryKind.OPERATION]
    finally:
        storage.close()
    kinds = [type(decode(entry.payload)[1]) for entry in entries]
    assert kinds.index(SetRights) < kinds.index(AssignRanges)
