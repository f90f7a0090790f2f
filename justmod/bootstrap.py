"""Create `.venv` and install the project into it in editable mode, so that the checkout's own code runs.

`justw` and `justmod/python` run this when `.venv/ready` is stale, passing the package set that the recipe needs. It
uses only the standard library. `ready` is written last, so an interrupted installation is never mistaken for a complete
one and is simply redone. Concurrent runs are serialised by a lock; all but the first find nothing to do.

A `.venv` that something else has made, such as `uv sync`, gets the packages that it lacks, but is never emptied.
"""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple, NoReturn

OLDEST = (3, 14)
"""The version in `.python-version`. All recipes work on it, while the fuzzer has no build for later ones."""
NEWEST = (3, 15)
SETS = {
    "recipes": "MadKV and its dependencies (half a minute on a slow machine)",
    "report": "report dependencies",
    "site": "the site's generator",
    "dev": "test dependencies (half a minute, or two on a slow machine)",
    "peers": "dependencies for comparisons with other stores",
    "fuzz": "fuzzing dependencies",
}
"""The extras of setup.py, with descriptions. Each set includes the preceding ones, so a recipe names only one."""
LOG_LINES_SHOWN = 15
SAY_SECONDS = 10
SAY_CHARACTERS_MAX = 50
ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
PYTHON = str(VENV / "bin" / "python")
READY = VENV / "ready"
LOG = VENV / "install.log"
ADOPTED = "adopted"
"""The name of a file in .venv that says that this script has not made it."""
# Builds without profile-guided optimisation, which is pyenv's default, run about 20% slower. Debian's builds use it,
# but reveal that only through an empty PGO_PROF_USE_FLAG.
PROBE = """
import sys, sysconfig
setting = sysconfig.get_config_var
optimised = "--enable-optimizations" in str(setting("CONFIG_ARGS")) or not setting("PGO_PROF_USE_FLAG")
print(*sys.version_info[:3], int(optimised))
import venv, ensurepip
"""
# Precompile the modules that daemons and clients import. Otherwise every daemon of a cluster compiles them
# simultaneously, and at every start if PYTHONDONTWRITEBYTECODE is set.
COMPILE = """
import madkv.cli, madkv.client.line, madkv.tap.manager, madkv.monitor.metrics, madkv.tap.server
import twisted.scripts.twistd
from twisted.application.service import IServiceMaker
from twisted.plugin import getPlugins
list(getPlugins(IServiceMaker))
"""
DISK_IS_FULL = re.compile(r"No space left on device|Disk quota exceeded")
MISSING = re.compile(
    r"fatal error: (\S+\.h): No such|No such file or directory: '([\w.+-]+)'|command '([\w.+-]+)' failed: No such"
)
"""A missing header or program, as reported by compilers, Python and setuptools."""
UNREACHABLE = re.compile(r"connection broken by|Could not fetch URL|Connection ?Error|Read timed out")
NOT_OFFERED = re.compile(r"No matching distribution found for ([^;\n]+)")


class Interpreter(NamedTuple):
    """A probed interpreter. `optimised`: built with PGO; `complete`: able to create virtual environments."""

    version: tuple[int, ...]
    optimised: bool
    path: str
    complete: bool

    @property
    def name(self) -> str:
        return "Python " + ".".join(map(str, self.version))


def say(message: str) -> None:
    print(f"madkv: {message}", file=sys.stderr, flush=True)


def give_up(message: str) -> NoReturn:
    say(message)
    sys.exit(1)


def ask(path: str) -> Interpreter | None:
    """Probe a candidate by running it: a name on PATH may be a different version, or may not run at all."""
    try:
        asked = subprocess.run(
            [path, "-I", "-c", PROBE], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=30
        )
        *version, optimised = map(int, asked.stdout.split())
    except OSError, ValueError, subprocess.TimeoutExpired:
        return None
    return Interpreter(tuple(version), optimised == 1, path, asked.returncode == 0)


def candidates() -> list[str]:
    names = [*(f"python3.{minor}" for minor in range(NEWEST[1], OLDEST[1] - 1, -1)), "python3"]
    pyenv = Path(os.environ.get("PYENV_ROOT") or os.path.expanduser("~/.pyenv"))  # works without a home too
    data = Path(os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share"))
    uv = Path(os.environ.get("UV_PYTHON_INSTALL_DIR") or data / "uv/python")
    found = [shutil.which(name, path=directory) for name in names for directory in os.get_exec_path()]
    found += sorted(map(str, pyenv.glob("versions/3.*/bin/python3")))
    # A plus marks uv's free-threaded and debug builds, for which some dependencies have no wheels.
    found += sorted(str(path) for path in uv.glob("cpython-3.*/bin/python3") if "+" not in path.parts[-3])
    found.append(sys.executable)
    return list(dict.fromkeys(path for path in found if path))


def choose() -> Interpreter:
    """Return an optimised interpreter if there is one, preferably of OLDEST. Unsupported versions are a last resort."""
    named = os.environ.get("MADKV_PYTHON")
    asked = [ask(path) for path in ([named] if named else candidates())]
    fit = [one for one in asked if one and one.version >= OLDEST]
    usable = [one for one in fit if one.complete]
    if fit and not usable:
        give_up(f"{fit[0].path} cannot create virtual environments (on Debian and Ubuntu, install python3-venv)")
    if not usable:
        give_up(f"{named or 'nothing found'} is not Python 3.14 or newer; MADKV_PYTHON can name one that is")
    supported = [one for one in usable if one.version[:2] <= NEWEST]
    return max(supported or usable, key=lambda one: (one.optimised, one.version[:2] == OLDEST, one.version))


def stamp() -> list[str]:
    """Return the lines of `ready`: checkout path, requested interpreter, its version, and the installed sets."""
    try:
        return READY.read_text().splitlines()
    except OSError:
        return []


def run(words: list[str], lock: int) -> None:
    """Run one step, logging its output. The step inherits the lock, since it may outlive us if we are killed."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment |= {"PIP_COMPILE": "0", "PIP_USER": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_NO_INPUT": "1"}
    if os.path.expanduser("~") == "~":  # no home directory, but setuptools needs one for its settings
        environment["HOME"] = str(VENV)
    with LOG.open("ab") as log:
        begins = log.tell()
        process = subprocess.Popen(
            words, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, pass_fds=[lock]
        )
        began = time.monotonic()
        status = None
        try:
            while status is None:
                try:
                    status = process.wait(SAY_SECONDS)
                except subprocess.TimeoutExpired:
                    say(f"after {time.monotonic() - began:.0f} s: {doing()}")
        except BaseException:
            process.terminate()
            process.wait()
            raise
    if status:
        output = LOG.read_bytes()[begins:].decode(errors="replace")
        for line in output.splitlines()[-LOG_LINES_SHOWN:]:
            print(f"  {line}", file=sys.stderr)
        give_up(f"the installation failed: {cause(output)}. The whole output is in {LOG}")


def cause(output: str) -> str:
    """Diagnose a failed installation from its output, and suggest a remedy."""
    if DISK_IS_FULL.search(output):
        return "the disk is full"
    if missing := MISSING.search(output):
        name = next(filter(None, missing.groups()))
        packages = "gcc, libc6-dev, patch and python3-dev"
        return f"a package must be compiled for this Python, and {name} is missing (on Debian, install {packages})"
    if UNREACHABLE.search(output):
        return "the package index cannot be reached"
    if absent := NOT_OFFERED.search(output):
        return f"the package index has no {absent[1]} for this Python"
    return "see the lines above"


def doing() -> str:
    """Return the step's latest activity, for progress messages."""
    lines = [line.strip() for line in LOG.read_text(errors="replace").splitlines()]
    steps = [line for line in lines if line[:1].isalpha() and not line.startswith("WARNING")]  # skip progress bars
    begun = steps[-1] if steps else "working"
    return begun if len(begun) <= SAY_CHARACTERS_MAX else begun[:SAY_CHARACTERS_MAX] + "…"


def refuse_a_link() -> None:
    """Refuse a symlinked .venv that was not created for this checkout; it probably belongs to another one."""
    made_for = stamp()[:1]
    if VENV.is_symlink() and made_for != [str(ROOT)]:
        or_there = "".join(f", or run in {checkout}" for checkout in made_for)
        give_up(f"{VENV} is a link to {VENV.readlink()}: remove it{or_there}")


def empty_venv() -> None:
    """Empty or create .venv, removing the stamp first. The log's file stays, as the sign that this script made it."""
    READY.unlink(missing_ok=True)
    VENV.mkdir(exist_ok=True)
    LOG.write_bytes(b"")
    for entry in set(VENV.iterdir()) - {LOG}:
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def create(lock: int) -> Interpreter:
    """Make an empty environment, and return its interpreter."""
    interpreter = choose()
    say(f"making .venv with {interpreter.name} …")
    if not interpreter.optimised:
        say("this Python was built without optimisation, so MadKV runs a fifth slower than it could")
    empty_venv()
    run([interpreter.path, "-I", "-m", "venv", str(VENV)], lock)
    return interpreter


def is_foreign() -> bool:
    """Return whether .venv has contents that this script has not created."""
    names = {entry.name for entry in VENV.glob("*")}
    if ADOPTED in names or (names and LOG.name not in names):
        return True
    # After a failed first installation, the user may have filled it with uv.
    installers = VENV.glob("lib/*/site-packages/madkv-*.dist-info/INSTALLER")
    return READY.name not in names and any(path.read_text().strip() == "uv" for path in installers)


def adopt() -> Interpreter:
    """Return the interpreter of a foreign .venv, or give up if the recipes cannot use it."""
    remedy = "It was not made by ./justw, which leaves it alone. Remove or rename it, and try again"
    interpreter = ask(PYTHON)
    if interpreter is None or interpreter.version < OLDEST:
        give_up(f"{VENV} has no working Python 3.14 or newer. {remedy}")
    if stamp() and stamp()[0] != str(ROOT):
        give_up(f"{VENV} was made for {stamp()[0]}, and its scripts still point there. {remedy}")
    if named := os.environ.get("MADKV_PYTHON"):
        wanted = ask(named)
        if wanted is None or wanted.version != interpreter.version:
            give_up(f"{VENV} has {interpreter.name}, but MADKV_PYTHON is {named}. {remedy}")
        interpreter = wanted
    (VENV / ADOPTED).touch()
    return interpreter


def installer(lock: int) -> list[str]:
    """Return the command that installs packages. An environment of uv gets them from uv, with the user's settings."""
    settings = VENV / "pyvenv.cfg"
    if shutil.which("uv") and settings.exists() and "\nuv = " in settings.read_text():
        return ["uv", "pip", "install", "--python", PYTHON]
    if not any(VENV.glob("lib/*/site-packages/pip/__init__.py")):
        run([PYTHON, "-I", "-m", "ensurepip"], lock)
    return [PYTHON, "-I", "-m", "pip", "install"]


def can_be_updated() -> bool:
    """Return whether .venv belongs to this checkout, matches MADKV_PYTHON if that is set, and has a usable Python."""
    made_for = stamp()
    named = os.environ.get("MADKV_PYTHON")
    fits = made_for[:1] == [str(ROOT)] and (not named or made_for[1:2] == [named])
    return fits and (interpreter := ask(PYTHON)) is not None and interpreter.version >= OLDEST


def installed() -> list[str]:
    """Return the installed sets. Early versions installed everything up to `dev` without recording it."""
    made_for = stamp()
    return made_for[3].split() if len(made_for) > 3 else list(SETS)[: list(SETS).index("dev") + 1]


def install(needed: str, lock: int) -> None:
    made_from_ns = (ROOT / "setup.py").stat().st_mtime_ns
    sets = list(SETS)
    if can_be_updated():
        made_for = stamp()[:3]
        sets = sets[: 1 + max(sets.index(name) for name in (needed, *installed()) if name in sets)]
        if not is_ready(sets[0]):  # otherwise, recipes that need fewer sets keep working meanwhile
            os.utime(READY, (0, 0))  # stale until the installation completes
    else:
        interpreter = adopt() if is_foreign() else create(lock)
        made_for = [str(ROOT), interpreter.path, interpreter.name]
        sets = sets[: 1 + sets.index(needed)]
    say(f"installing {SETS[needed]} …")
    run([*installer(lock), "-e", f".[{','.join(sets)}]"], lock)
    run([PYTHON, "-I", "-c", COMPILE], lock)
    fresh = VENV / "ready.new"
    fresh.write_text("\n".join([*made_for, " ".join(sets)]) + "\n")
    os.utime(fresh, ns=(made_from_ns, made_from_ns))
    os.replace(fresh, READY)


def is_ready(needed: str) -> bool:
    """Repeat the `ready` check of environment.sh, now that we hold the lock."""
    script = Path(__file__).resolve().with_name("environment.sh")
    command = ["/bin/sh", "-c", '. "$0"; root=$1; ready "$2"', str(script), str(ROOT), needed]
    return subprocess.run(command, cwd=ROOT).returncode == 0


def main(needed: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # Lock the checkout directory itself: this needs no lock file, and is released when the holder exits.
    lock = os.open(ROOT, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        say("waiting for another installation in this checkout …")
        fcntl.flock(lock, fcntl.LOCK_EX)
    if not is_ready(needed):
        refuse_a_link()
        install(needed, lock)


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except KeyboardInterrupt:
        give_up("interrupted; the next run starts the installation again")
    except OSError as error:
        give_up(f"cannot make .venv: {error}")
