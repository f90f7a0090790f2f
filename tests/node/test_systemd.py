"""The units in contrib/systemd are valid, and the daemons accept their arguments."""

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from madkv.client.certificates import PLACES
from madkv.node.environment import STOP_SECONDS_MAX
from madkv.node.process import EXIT_REMOVED
from madkv.tap.manager import Options as ManagerOptions
from madkv.tap.server import Options as ServerOptions
from tests.needs import need
from tests.processes import ROOT, TWISTD, StoreProcess

UNITS = ROOT / "contrib" / "systemd"
INSTALLED = "/opt/madkv/bin/twistd"
BOTH = pytest.mark.parametrize(
    ("kind", "node", "options"), [("server", "s0.1", ServerOptions()), ("manager", "m.1", ManagerOptions())]
)


def unit(kind: str) -> str:
    """Return the unit's text with continuation lines joined."""
    return (UNITS / f"madkv-{kind}@.service").read_text().replace("\\\n", " ")


def settings(kind: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)$", unit(kind), re.M))


def environment(node: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)$", (UNITS / f"{node}.env").read_text(), re.M))


@pytest.mark.gate
@pytest.mark.parametrize("name", ["madkv.service", "madkv-server@.service", "madkv-manager@.service"])
def test_systemd_verifies_the_units(name: str, tmp_path: Path) -> None:
    need("systemd-analyze")
    path = tmp_path / name
    path.write_text((UNITS / name).read_text().replace("/opt/madkv/bin", str(TWISTD.parent)))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    # Confirm that the verification can fail.
    path.write_text(path.read_text().replace("KillSignal=SIGTERM", "KillSignal=PLEASE"))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    assert "Failed to parse signal name" in done.stderr


def test_systemd_verifies_the_backup_timer_and_its_service(tmp_path: Path) -> None:
    need("systemd-analyze")
    paths = [tmp_path / "madkv-backup.service", tmp_path / "madkv-backup.timer"]
    for path in paths:
        path.write_text((UNITS / path.name).read_text().replace("ExecStart=/opt/madkv/bin", f"ExecStart={UNITS}"))
    done = subprocess.run(["systemd-analyze", "verify", *paths], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.gate
def test_the_backup_script_deletes_old_backups_only_after_a_new_one(tmp_path: Path) -> None:
    """tests/e2e/test_deployment.py restores such a backup."""
    target, work = tmp_path / "my backups", tmp_path / "work"
    earlier = ["2001-01-01T030000Z", "2002-01-01T030000Z", "2999-01-01T030000Z", "2999-01-02T030000Z", "notes"]
    for directory in (work, *(target / name for name in earlier)):
        directory.mkdir(parents=True)

    def back_up(count: str) -> tuple[int, list[str]]:
        path = {"PATH": f"{TWISTD.parent}:/usr/bin:/bin"}
        done = subprocess.run([UNITS / "madkv-backup", target, count], cwd=work, env=path, check=False)
        return done.returncode, sorted(each.name for each in target.iterdir())

    with StoreProcess(work / "madkv-data"):
        assert back_up("0") == (2, earlier)
        (target / ".partial-killed").mkdir()
        os.utime(target / ".partial-killed", (0, 0))
        status, names = back_up("2")
    newest = (target / "latest").resolve()
    assert (status, names) == (0, [newest.name, "2999-01-02T030000Z", "latest", "notes"])
    assert sorted(each.name for each in newest.iterdir()) == ["pairs.backup", "rights.json"]
    assert newest.stat().st_mode & 0o077 == 0
    assert back_up("1") == (2, names), "the store is stopped"


@BOTH
def test_the_daemons_accept_the_arguments_in_the_units(kind: str, node: str, options: Any) -> None:
    command = settings(kind)["ExecStart"].replace("%i", node)
    values = environment(node)
    used = set(re.findall(r"\$\{?(\w+)\}?", command))
    assert used == set(values), "the example defines exactly the variables in use"
    command = re.sub(r"\$\{(\w+)\}", lambda match: shlex.quote(values[match[1]]), command)
    command = re.sub(r"\$(\w+)", lambda match: values[match[1]], command)
    program, *twistd, name = (words := shlex.split(command))[:4]
    assert (program, twistd, name) == (INSTALLED, ["-n", "--pidfile="], f"madkv-{kind}")
    options.parseOptions(words[4:])
    assert options["setup"].node == node
    assert options["setup"].backer == Path(f"/var/lib/{settings(kind)['StateDirectory'].replace('%i', node)}")


def test_the_machine_unit_matches_madkv_start() -> None:
    """`madkv start` finds its data directory, where programs and commands also find its certificate."""
    text = (UNITS / "madkv.service").read_text()
    found = dict(re.findall(r"^(\w+)=(.*)$", text, re.M))
    program, command, *words = shlex.split(found["ExecStart"])
    assert (program, command, words) == (str(Path(INSTALLED).with_name("madkv")), "start", [])
    assert f"{found['WorkingDirectory']}/{PLACES[0]}" == PLACES[1]
    assert found["AssertPathExistsGlob"] == f"{found['RequiresMountsFor']}/m.*/IDENTITY" == f"{PLACES[1]}/m.*/IDENTITY"
    assert int(found["RestartPreventExitStatus"]) == EXIT_REMOVED
    assert found["WorkingDirectory"] == f"/var/lib/{found['StateDirectory']}"
    others = unit("manager")
    assert text.partition("User=")[2].replace("process may", "node may") == others.partition("User=")[2].replace(
        "StateDirectory=madkv/%i", "StateDirectory=madkv"
    )


@BOTH
def test_the_units_allow_time_for_a_graceful_shutdown(kind: str, node: str, options: Any) -> None:
    found = settings(kind)
    assert found["KillSignal"] == "SIGTERM"
    assert int(found["TimeoutStopSec"]) > STOP_SECONDS_MAX + 1
