"""Installs released versions from the Git history, for compatibility tests."""

import subprocess
import sys
import tarfile
from contextlib import suppress
from functools import cache
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

from madkv.model.node_id import NodeId
from tools.common.checkout import ROOT
from tools.harness.cluster import Cluster

RELEASED = "e9d9a0f"
"""The first release, at format level 1."""
SECOND = "0e996ea"
"""The second release, which supports format levels up to 3."""
THIRD = "846bc90"
"""The third release, which added `madkv start` and supports levels up to 4. All three report version 0.1.0."""
FOURTH = "b46a8936"
"""Version 0.2.0, which added access control and supports levels up to 5."""
FIFTH = "ce8c69e9"
"""Version 0.3.0, which added the gateway and declared programs. It also supports levels up to 5."""
SIXTH = "4dd05451"
"""Version 0.4.0, which added `madkv split` and `madkv copies`, and supports levels up to 6."""
SEVENTH = "92fc89e3"
"""Version 0.5.0, which added work queues and Celery, and supports levels up to 7."""
EIGHTH = "34025152"
"""Version 0.6.0, which added load shedding of TLS handshakes. It also supports levels up to 7."""
NINTH = "cc326487"
"""Version 0.7.0, which added zones and the sums of tables, and supports levels up to 8."""
TENTH = "ef825821"
"""Version 0.8.0, whose read views keep only the old values of changed keys. It also supports levels up to 8."""
ELEVENTH = "1e6486fd"
"""Version 0.9.0, whose long jobs end on a saturated store. It also supports levels up to 8."""
TWELFTH = "ef5dceae"
"""Version 0.10.0, which reports cuts between machines. It also supports levels up to 8."""
THIRTEENTH = "32571830"
"""Version 0.11.0, whose machines are ready only once they have caught up. It also supports levels up to 8."""
FOURTEENTH = "cd5f96b1"
"""Version 0.12.0, which added fair locks and needs Python 3.14. It also supports levels up to 8."""
FIFTEENTH = "163f158f"
"""Version 0.13.0, which added versions of keys and the front log, and supports levels up to 9."""
COMMITS = (
    RELEASED,
    SECOND,
    THIRD,
    FOURTH,
    FIFTH,
    SIXTH,
    SEVENTH,
    EIGHTH,
    NINTH,
    TENTH,
    ELEVENTH,
    TWELFTH,
    THIRTEENTH,
    FOURTEENTH,
    FIFTEENTH,
)
NEWEST = COMMITS[-1]
SHARED = ROOT / ".released"


def is_available() -> bool:
    """Return whether the history contains the first release; a shallow clone may not."""
    found = subprocess.run(
        ["git", "cat-file", "-e", f"{RELEASED}^{{commit}}"], cwd=ROOT, capture_output=True, check=False
    )
    return found.returncode == 0


def install(root: Path, commit: str = RELEASED) -> Path:
    """Extract a release's packages into `root`, and return the directory to import them from."""
    root.mkdir(exist_ok=True)
    command = ["git", "archive", commit, "madkv", "twisted"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", root], input=archive, check=True)
    return root


def shared(commit: str = RELEASED) -> Path:
    """Return an installation that all tests share, and so must not change. It is named after its commit.

    Compiling a release takes seconds, so it stays in the checkout with its bytecode.
    """
    if not (SHARED / commit).exists():
        SHARED.mkdir(exist_ok=True)
        with TemporaryDirectory(dir=SHARED) as scratch:
            installed = install(Path(scratch, commit), commit)
            with suppress(OSError):  # Another process was faster.
                installed.rename(SHARED / commit)
    return SHARED / commit


def texts(commit: str, *paths: str) -> dict[str, str]:
    """Return a release's Markdown and Python files under these paths, by their path. Empty in a shallow clone."""
    command = ["git", "archive", commit, *paths]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=is_available()).stdout
    if not archive:
        return {}
    with tarfile.open(fileobj=BytesIO(archive)) as files:
        opened = {each.name: files.extractfile(each) for each in files if each.name.endswith((".md", ".py"))}
        return {path: file.read().decode() for path, file in opened.items() if file}


@cache
def manual(commit: str) -> dict[str, str]:
    """Return a release's pages and example programs, by their path."""
    return texts(commit, "*.md", "examples")


def python(installed: Path, code: str) -> list[str]:
    """Return the command that runs Python code against an installed release. Arguments may be appended."""
    return [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(installed)!r}); {code}"]


def madkv(installed: Path, *words: str) -> list[str]:
    """Return a `madkv` command of an installed release."""
    return [*python(installed, "from madkv.cli import main; sys.exit(main())"), *words]


def twistd(installed: Path) -> list[str]:
    """Return the command prefix that starts a daemon of an installed release."""
    return [*python(installed, "from twisted.scripts.twistd import run; run()"), "-n", "--pidfile="]


class MixedCluster(Cluster):
    """A cluster in which each node runs either a released version or the current one."""

    installed: Path
    """The directory of the released version."""
    upgraded: frozenset[NodeId] = frozenset()
    """The nodes that run the current version from their next start."""

    def program(self, node: NodeId) -> list[str]:
        """Return the command that runs twistd for a node."""
        return super().program(node) if node in self.upgraded else twistd(self.installed)

    def bound(self, node: NodeId) -> list[str]:
        """Return the listen address option, except for the first release, which lacks it."""
        return super().bound(node) if node in self.upgraded or self.installed.name != RELEASED else []
