"""An installation of a released version, made from the history of this checkout."""

import hashlib
import subprocess
import sys
from pathlib import Path

from madkv.topology import NodeId
from tools.common.checkout import ROOT
from tools.harness.cluster import Cluster

RELEASED = "e9d9a0f"
"""The first commit that counts as released. Its format level is 1."""
SECOND = "0e996ea"
"""The second one. It knows the levels up to 3."""
THIRD = "846bc90"
"""The third one, which added `madkv start`. It knows the levels up to 4. All three report the version 0.1.0."""


def is_available() -> bool:
    """Return whether the history has the commit; a shallow clone may not."""
    found = subprocess.run(
        ["git", "cat-file", "-e", f"{RELEASED}^{{commit}}"], cwd=ROOT, capture_output=True, check=False
    )
    return found.returncode == 0


def install(root: Path, commit: str = RELEASED) -> Path:
    """Write the package of that version to `root`, and return the directory to import it from."""
    root.mkdir(exist_ok=True)
    command = ["git", "archive", commit, "madkv", "twisted"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", root], input=archive, check=True)
    return root


def python(installed: Path, code: str) -> list[str]:
    """Return the command that runs a piece of code with that version; arguments may follow."""
    return [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(installed)!r}); {code}"]


def madkv(installed: Path, *words: str) -> list[str]:
    """Return a `madkv` command of that version."""
    return [*python(installed, "from madkv.cli import main; sys.exit(main())"), *words]


def twistd(installed: Path) -> list[str]:
    """Return the start of a daemon's command line of that version."""
    return [*python(installed, "from twisted.scripts.twistd import run; run()"), "-n", "--pidfile="]


def digests(directory: Path) -> dict[str, str]:
    """Return a digest of each file. A directory that the released version refuses must stay unchanged."""
    found = {}
    for path in sorted(directory.iterdir()):
        with path.open("rb") as file:
            found[path.name] = hashlib.file_digest(file, "sha256").hexdigest()
    return found


class MixedCluster(Cluster):
    """A cluster in which each node runs the released version or this one."""

    installed: Path
    """The directory of the released version."""
    upgraded: frozenset[NodeId] = frozenset()
    """The nodes that run this version from their next start on."""

    def program(self, node: NodeId) -> list[str]:
        """Return the command that runs twistd for a node."""
        return super().program(node) if node in self.upgraded else twistd(self.installed)

    def bound(self, node: NodeId) -> list[str]:
        """Return the option for the address to listen on, which the released version does not know."""
        return super().bound(node) if node in self.upgraded else []
