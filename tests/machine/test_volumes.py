"""Commands on a container's volumes: empty mount points under a read-only parent, and opened permissions."""

import stat
import subprocess
import sys

import pytest

from tests.isolation import unshare
from tests.processes import COMMAND_SECONDS_MAX, ROOT, StoreProcess, free_address, madkv

pytestmark = pytest.mark.slow


def on_volumes(root, volumes, script):
    """Run a script in a read-only directory in which `volumes` are mount points. Return its output."""
    setup = f"""
        madkv() {{ "$PYTHON" -m madkv.cli "$@"; }}
        mount -t tmpfs none "$1"
        cd "$1"
        for each in {volumes}; do mkdir $each; mount -t tmpfs none $each; mkdir $each/lost+found; done
        mount -o remount,ro "$1"
    """
    command = [*unshare("--mount"), "env", f"PYTHON={sys.executable}", f"PYTHONPATH={ROOT}"]
    command += ["sh", "-ec", setup + script, "sh", root]
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_certificates_are_issued_into_mount_points(tmp_path):
    script = """
        madkv certificates --dir all
        madkv certificates --ca all --program web --dir web
        if madkv certificates --dir web; then exit 1; fi
        echo $(ls -A web) $(stat -c %a web/client.key all/ca.key)
    """
    assert on_volumes(tmp_path, "all web", script)[-1] == "ca.pem client.key client.pem lost+found 600 600"


@pytest.mark.gate
def test_a_machine_starts_on_mount_points(tmp_path):
    script = f"""
        madkv start {free_address()} --secure --dir data --prepare
        echo $(ls data) $(stat -c %a data/tls/ca.key)
    """
    found = on_volumes(tmp_path, "data data/tls data/s0.0", script)[-1]
    assert found == "CRASH MACHINE lost+found m.0 s0.0 tls 600"


def test_a_trial_cluster_starts_and_ends_on_a_mount_point(tmp_path):
    script = """
        madkv cluster up --partitions 1 --rf 0 --root trial
        madkv cluster down --root trial
        ls -A trial
    """
    assert on_volumes(tmp_path, "trial", script)[-2:] == ["ended; files removed", "lost+found"]


def test_a_start_makes_an_opened_volume_private_again(tmp_path):
    with StoreProcess(tmp_path, "--secure"):
        assert madkv("invite", "--dir", tmp_path).returncode == 0
    for path in tmp_path.rglob("*"):  # as Kubernetes does for fsGroup
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
    with StoreProcess(tmp_path):
        secret = [path for name in ("tls", "m.0", "s0.0") for path in (tmp_path / name, *(tmp_path / name).rglob("*"))]
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in secret if path.exists()}
    assert {"ca.key", "client.key", "invitations"} <= {path.name for path in modes}
    assert [path for path, mode in modes.items() if mode & 0o077] == []
