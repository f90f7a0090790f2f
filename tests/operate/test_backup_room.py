"""The supplied backup scripts on a small disk, which the store may share."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv import BlockingClient
from madkv.limits import MIB
from tests.isolation import unshare
from tests.needs import need_linux
from tests.processes import ROOT, TWISTD, StoreProcess
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

SYSTEMD, CONTAINERS = "systemd/madkv-backup", "containers/madkv-backups"
OLD = ["2020-01-01", "2020-01-02", "2020-01-03"]
NEEDED_MIB = 133
"""For a backup of 4 MiB, a quarter of that, and 128 MiB."""
SCENARIO = f"""
    mount -t tmpfs -o size=$((12 + FREE_MIB))m small disk
    mkdir disk/backups
    for day in {" ".join(OLD)}; do head -c {4 * MIB} /dev/zero >disk/backups/${{day}}T030000Z$SUFFIX; done
    ln -s ${{day}}T030000Z disk/backups/latest
    touch -d "23 hours ago" disk/backups/$LEFTOVER
    cd disk
    $PLACE_STORE "$STORE" madkv-data
    "$SCRIPT" backups 7 >/dev/null && echo saved || echo failed
    ls -A backups | grep -vx latest | cut -c -10
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Yield the variables that lead to a store of 4 MiB. STORE has its record, like a data directory."""
    need_linux("mount namespaces")
    pointer = tmp_path_factory.mktemp("pointer")
    data = tmp_path_factory.mktemp("store") / "madkv-data"
    with StoreProcess(data) as process:
        with BlockingClient(process.address) as client:
            for number in range(4):
                client.put(str(number), bytes(MIB))
        (pointer / "MACHINE").write_bytes((data / "MACHINE").read_bytes())
        yield {"STORE": str(pointer), "MADKV_ADDRESS": process.address}


def back_up(
    script: str, free_mib: int, store: dict[str, str], directory: Path, is_shared: bool = True
) -> tuple[list[str], str]:
    """Run a script beside three backups of 4 MiB, and what last night's killed run has left.

    Return its outcome and the backups' dates, and its stderr.
    """
    (directory / "disk").mkdir()
    variables = {
        "PATH": f"{TWISTD.parent}:/usr/bin:/bin",
        "SCRIPT": str(ROOT / "contrib" / script),
        "SUFFIX": ".backup" if script == CONTAINERS else "",
        "LEFTOVER": "madkv-killed.partial" if script == CONTAINERS else ".partial-killed",
        "FREE_MIB": str(free_mib),
        "PLACE_STORE": "cp -r" if is_shared else "ln -s",
    }
    command = [*unshare("--mount"), "sh", "-ec", SCENARIO]
    environment = os.environ | store | variables
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=True)
    return done.stdout.split(), done.stderr


@pytest.mark.gate
@pytest.mark.parametrize("script", [SYSTEMD, CONTAINERS])
def test_only_as_many_backups_are_deleted_early_as_needed(script: str, store: dict[str, str], tmp_path: Path) -> None:
    words, errors = back_up(script, NEEDED_MIB - 2, store, tmp_path)
    assert words[:-1] == ["saved", *OLD[1:]], errors
    assert f"warning: deleted {OLD[0]}" in errors


@pytest.mark.gate
@pytest.mark.parametrize("script", [SYSTEMD, CONTAINERS])
def test_nothing_is_deleted_if_the_latest_would_have_to_go(script: str, store: dict[str, str], tmp_path: Path) -> None:
    words, errors = back_up(script, NEEDED_MIB - 10, store, tmp_path)
    assert words == ["failed", *OLD]
    assert errors.startswith("no room for a backup")


@pytest.mark.gate
def test_backups_may_fill_a_disk_of_their_own(store: dict[str, str], tmp_path: Path) -> None:
    words, errors = back_up(SYSTEMD, 6, store, tmp_path, is_shared=False)
    assert words[:-1] == ["saved", *OLD], errors


@pytest.mark.parametrize(("rf", "managers"), [(None, 1), (1, 3)])
def test_separate_daemons_are_backed_up_through_one_manager(rf: int | None, managers: int, tmp_path: Path) -> None:
    """Unreplicated nodes have ids without a dot, and `madkv status` refuses an incomplete list of managers."""
    with Cluster.local(tmp_path / "cluster", 1, rf, managers) as cluster:
        environment = {"PATH": f"{TWISTD.parent}:/usr/bin:/bin", "MADKV_ADDRESS": cluster.address.split(",")[0]}
        command = [ROOT / "contrib" / CONTAINERS, tmp_path, "7"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and list(tmp_path.glob("*.backup")), done.stderr
    assert ("without checking its room" in done.stderr) == (managers > 1)
