"""The shell scripts in contrib/containers."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import COMMAND_SECONDS_MAX, ROOT, StoreProcess
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SCRIPTS = ROOT / "contrib/containers"
OLD = ["2020-01-01T031700Z.backup", "2020-01-02T031700Z.backup", "2020-01-03T031700Z.backup"]


def run(*command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=environment(**variables), capture_output=True, text=True, check=False)


def environment(**variables: str) -> dict[str, str]:
    return os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"} | variables


def names_in(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.fixture
def make_secrets(tmp_path: Path) -> Path:
    return shutil.copytree(SCRIPTS, tmp_path / "contrib/containers") / "make-secrets"


@pytest.fixture
def backups(tmp_path: Path) -> Path:
    directory = tmp_path / "nightly backups"
    directory.mkdir()
    for name in OLD:
        (directory / name).touch()
    return directory


@pytest.mark.gate
def test_secrets_are_random_private_and_never_replaced(make_secrets: Path, tmp_path: Path) -> None:
    directory = tmp_path / "madkv-secrets"
    (directory / "web").mkdir(parents=True)  # as after `docker compose up` without secrets
    assert run("sh", "-c", 'umask 077 && "$0"', make_secrets).returncode == 0
    first = {path.name: path.read_text() for path in directory.iterdir()}
    assert first.keys() == {"store", "web", "backup"} and len(set(first.values())) == 3
    assert all(re.fullmatch("[0-9a-f]{64}", secret) for secret in first.values())
    assert [path.stat().st_mode & 0o777 for path in (directory, directory / "store")] == [0o700, 0o644]
    assert run(make_secrets, "web", "shop").stdout == "kept madkv-secrets/web\ncreated madkv-secrets/shop\n"
    assert {name: (directory / name).read_text() for name in first} == first


@pytest.mark.gate
def test_a_zeroed_secret_is_created_again(make_secrets: Path, tmp_path: Path) -> None:
    (tmp_path / "madkv-secrets").mkdir()
    (tmp_path / "madkv-secrets/web").write_bytes(bytes(64))
    assert run(make_secrets, "web").stdout == "created madkv-secrets/web\n"


@pytest.mark.gate
@pytest.mark.parametrize("name", ["--help", "", "a/b", ".."])
def test_a_secret_needs_a_plain_name(name: str, make_secrets: Path, tmp_path: Path) -> None:
    done = run(make_secrets, "web", name)
    assert (done.returncode, done.stderr[:6], names_in(tmp_path)) == (2, "usage:", ["contrib"])


@pytest.mark.gate
def test_a_new_backup_displaces_only_the_oldest_backups(backups: Path, durable_store: StoreProcess) -> None:
    (backups / "2019 by hand.backup").touch()
    done = run(SCRIPTS / "madkv-backups", backups, "2", MADKV_ADDRESS=durable_store.address)
    assert done.returncode == 0, done.stderr
    *kept, new = names_in(backups)
    assert kept == ["2019 by hand.backup", OLD[-1]] and (backups / new).stat().st_size > 0


@pytest.mark.gate
def test_a_new_backup_is_kept_even_if_others_are_dated_later(tmp_path: Path, durable_store: StoreProcess) -> None:
    (tmp_path / "2999-01-01T031700Z.backup").touch()
    assert run(SCRIPTS / "madkv-backups", tmp_path, "1", MADKV_ADDRESS=durable_store.address).returncode == 0
    [kept] = tmp_path.iterdir()
    assert kept.stat().st_size > 0


@pytest.mark.gate
def test_a_failed_backup_deletes_nothing(backups: Path) -> None:
    done = run(SCRIPTS / "madkv-backups", backups, "1", MADKV_ADDRESS="no address")
    assert done.returncode != 0 and names_in(backups) == OLD


@pytest.mark.gate
@pytest.mark.parametrize("count", [[], [""], ["0"], ["-1"], ["08"], ["two"], ["1", "2"]])
def test_the_number_of_backups_to_keep_must_be_positive(count: list[str], backups: Path) -> None:
    done = run(SCRIPTS / "madkv-backups", backups, *count, MADKV_ADDRESS="no address")
    assert (done.returncode, done.stderr[:6], names_in(backups)) == (2, "usage:", OLD)


@pytest.mark.gate
def test_the_nightly_loop_makes_up_for_a_missed_backup_and_obeys_sigterm(
    backups: Path, durable_store: StoreProcess
) -> None:
    command = [SCRIPTS / "madkv-backups", "--nightly", backups, "3"]
    with subprocess.Popen(command, env=environment(MADKV_ADDRESS=durable_store.address)) as loop:
        try:
            wait_until(
                lambda: not (backups / OLD[0]).exists() or loop.poll() is not None, seconds=2 * COMMAND_SECONDS_MAX
            )
        finally:
            loop.terminate()
    assert loop.returncode == 0
    assert names_in(backups)[:-1] == OLD[1:]
