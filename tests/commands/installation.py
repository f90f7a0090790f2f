"""Real installations of the working tree. They need the package index."""

import os
import subprocess
import sys
from pathlib import Path

from tests import SEED
from tools.common.checkout import copy_checkout


def user_environment() -> dict[str, str]:
    """Return the environment without the variables added by the test run, except for its seed."""
    added = ("MADKV_", "PYTHON", "PYTEST", "COVERAGE", "VIRTUAL_ENV", "JUST")
    # Filter before the lookup: on another thread, pytest deletes one of its variables after each test.
    environment = {name: os.environ[name] for name in os.environ if not name.startswith(added)}
    environment["MADKV_SEED"] = str(SEED)
    path = [directory for directory in os.get_exec_path() if not directory.startswith(sys.prefix)]
    return environment | {"PATH": os.pathsep.join([*path, "/usr/sbin", "/sbin"])}


def run(*command: str | Path, cwd: Path) -> None:
    done = subprocess.run(command, cwd=cwd, env=user_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def pip_install(prefix: Path, requirement: str = ".", *options: str) -> None:
    """Run `pip install` in a copy of the checkout, for the virtual environment `prefix`, created if missing."""
    source = prefix.with_name(f"{prefix.name}-source")
    if not prefix.exists():
        copy_checkout(source)
        run(sys.executable, "-m", "venv", "--without-pip", prefix, cwd=source)
    pip = [sys.executable, "-m", "pip", "--python", prefix / "bin/python"]
    run(*pip, "install", "--disable-pip-version-check", *options, requirement, cwd=source)
    assert not (source / "build").exists(), "the next installation from this checkout would include these modules"
