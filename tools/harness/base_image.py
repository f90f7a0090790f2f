"""Makes a base image for the Dockerfiles without an image registry. Requires Debian and root.

The image is this machine's Debian release with Python, and with wheels of all that the Dockerfiles install. A build on
it therefore needs no network.
"""

import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.common.checkout import ROOT
from tools.harness.service import ServiceError

PROGRAMS = {"mmdebstrap": "mmdebstrap"}
"""The programs that make the image, each with its Debian package."""
CONSTRAINTS = ROOT / "constraints.txt"


def _requirements() -> list[str]:
    """Return what pip needs in order to build and install MadKV and the example application."""
    declared = [re.sub(r"; extra == .(http|gateway).$", "", line) for line in metadata.requires("madkv") or []]
    ours = [line for line in declared if "extra ==" not in line]
    return [*ours, *(ROOT / "contrib/containers/web/requirements.txt").read_text().split(), "setuptools", "wheel"]


def _release() -> str:
    return platform.freedesktop_os_release().get("VERSION_CODENAME", "stable")


def cached_path() -> Path:
    """Return where the image's tar file is kept. Its name changes with the requirements and with this module."""
    inputs = _release(), sys.version, _requirements(), CONSTRAINTS.read_text(), Path(__file__).read_text()
    key = hashlib.sha256(repr(inputs).encode()).hexdigest()
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "madkv" / f"base-{key[:12]}.tar"


def make(path: Path) -> None:
    """Write the image's tar file, from the package sources of apt and pip. Raises ServiceError."""
    if sys.base_prefix == "/usr":
        raise ServiceError("the base image gets a copy of this Python, so set MADKV_PYTHON to one outside /usr/bin")
    path.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=path.parent) as scratch:
        root, archive = Path(scratch, "root"), Path(scratch, "base.tar")
        options = ["--variant=essential"]
        options += ['--aptopt=Acquire::Check-Valid-Until "false"']  # A mirror may be a snapshot.
        options += [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "man", "locale")]
        # mmdebstrap mounts /dev and /proc in the new root. In a namespace, those mounts cannot outlive it.
        _run("unshare", "--mount", "mmdebstrap", "--quiet", *options, _release(), root)
        shutil.copytree(sys.base_prefix, root / "usr/local", symlinks=True, dirs_exist_ok=True)
        pip = [sys.executable, "-m", "pip"]
        download = ["download", "--quiet", "--only-binary=:all:", f"--constraint={CONSTRAINTS}"]
        _run(*pip, *download, "--dest", root / "wheels", *_requirements())
        (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
        # Like the default base image, this one has no bytecode.
        _run("tar", "--create", "--exclude=__pycache__", "--file", archive, "--directory", root, ".")
        archive.rename(path)


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ServiceError(f"cannot make the base image: {' '.join(map(str, command))}: {done.stderr[-2000:].strip()}")
