"""The recipes' setup scripts, tested without a real installation, which needs half a minute and a network."""

import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.needs import need
from tests.tools.files import make_files

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
# Put a working interpreter first, so that no test waits on broken ones.
PATH = f"{Path(sys.executable).parent}:{os.defpath}"
INSTALLED_COPY = ".venv/lib/python3.14/site-packages/madkv/__init__.py"
INSTALLER = "lib/python3.14/site-packages/madkv-1.dist-info/INSTALLER"
FAKE_INTERPRETER = '#!/bin/sh\nprintf "%s|" "$PWD" "$0" "$@"\n'
FAKE_BOOTSTRAP = """
import os, sys
from pathlib import Path
from typing import Any
root = Path(__file__).resolve().parent.parent
print("BOOTSTRAP", *sys.argv[1:])
if os.environ.get("BROKEN"):
    sys.exit("broken")
ready = root / ".venv" / "ready"
ready.write_text(f"{root}\\n/usr/bin/some-python\\nPython 3\\nrecipes {sys.argv[1]}\\n")
time_ns = (root / "setup.py").stat().st_mtime_ns
os.utime(ready, ns=(time_ns, time_ns))
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """The shell scripts, with a fake interpreter, `just` and installer that only report their arguments."""
    root = tmp_path / "with some spaces"
    shutil.copytree(ROOT / "justmod", root / "justmod")
    for name in ("justw", "setup.py"):
        shutil.copy2(ROOT / name, root / name)
    (root / "justmod" / "bootstrap.py").write_text(FAKE_BOOTSTRAP)
    (root / ".venv" / "bin").mkdir(parents=True)
    for name in ("python", "just"):
        program = root / ".venv" / "bin" / name
        program.write_text(FAKE_INTERPRETER)
        program.chmod(0o755)
    return root


def call(root: Path, *words: str, **environment: str) -> tuple[list[str], bool]:
    """Run a checkout script. Return the fake program's arguments and whether the installer ran."""
    done = subprocess.run(
        words, cwd="/", env={"PATH": PATH, "HOME": "/", **environment}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split("|")[:-1], "BOOTSTRAP" in done.stderr


def test_justw_installs_once_and_executes_just(checkout: Path) -> None:
    expected = [
        str(checkout),
        f"{checkout}/.venv/bin/just",
        "--justfile",
        f"{checkout}/Justfile",
        "p1::fuzz",
        "a b",
        "",
    ]
    assert call(checkout, f"{checkout}/justw", "p1::fuzz", "a b", "") == (expected, True)
    assert call(checkout, f"{checkout}/justw", "p1::fuzz", "a b", "") == (expected, False)


def test_a_recipe_installs_what_it_needs_when_it_is_first_used(checkout: Path) -> None:
    def installed(*words: str) -> list[str]:
        command = [f"{checkout}/justmod/python", *words, "-m", "x"]
        done = subprocess.run(command, env={"PATH": PATH, "HOME": "/"}, capture_output=True, text=True)
        assert done.stdout.split("|")[1:-1] == [f"{checkout}/.venv/bin/python", "-m", "x"]
        return done.stderr.splitlines()

    assert installed() == ["BOOTSTRAP recipes"]
    assert installed("--with=report") == ["BOOTSTRAP report"]
    assert installed("--with=report") == installed() == []


def test_test_dependencies_are_installed_in_one_step(checkout: Path) -> None:
    done = subprocess.run([f"{checkout}/justw", "test"], env={"PATH": PATH}, capture_output=True, text=True)
    assert done.stderr.splitlines() == ["BOOTSTRAP dev"]


def test_justw_extracts_tls_from_its_arguments(checkout: Path) -> None:
    """The usual fake `just` does not print its environment, so use one that prints the certificate directory."""
    just = checkout / ".venv" / "bin" / "just"
    just.write_text('#!/bin/sh\nprintf "%s|" "${MADKV_TLS-none}" "$@"\n')
    named = ["--justfile", f"{checkout}/Justfile", "p1::fuzz", "3", "a b"]
    assert call(checkout, f"{checkout}/justw", "p1::fuzz", "3", "a b")[0] == ["none", *named]
    words = ["p1::fuzz", "tls=yes", "3", "a b"]
    assert call(checkout, f"{checkout}/justw", *words)[0] == [f"{checkout}/tls", *named]
    assert call(checkout, f"{checkout}/justw", *words, MADKV_TLS="/there")[0] == ["/there", *named]


def test_justw_passes_tls_on_where_the_recipe_needs_it(checkout: Path) -> None:
    def last_word(*words):
        return call(checkout, f"{checkout}/justw", *words)[0][-1]

    assert last_word("chaos::partitions", "tls=no") == "tls=no"
    assert last_word("bench::ratios", "tls=yes") == last_word("bench", "ratios", "tls=yes") == "tls=yes"
    assert last_word("p2::service", "m", "tls=yes") == "m"
    (checkout / "tls=yes.m").mkdir()
    assert last_word("p2::service", "m", "tls=yes") == "tls=yes"
    (checkout / "backer.m").mkdir()
    assert last_word("p2::service", "m", "tls=yes") == "m"


def test_justw_without_tls_clears_the_tls_variables(checkout: Path) -> None:
    """`tls=no` overrides the environment, even for recipes that have no such option."""
    just = checkout / ".venv" / "bin" / "just"
    just.write_text('#!/bin/sh\nprintf "%s|" "${MADKV_TLS-none}" "${MADKV_TLS_CA-none}" "$@"\n')
    words = [f"{checkout}/justw", "p1::server", "tls=no", "a:1"]
    named = ["--justfile", f"{checkout}/Justfile", "p1::server", "a:1"]
    assert call(checkout, *words, MADKV_TLS="/there", MADKV_TLS_CA="/ca")[0] == ["none", "none", *named]


def test_clients_of_recipes_get_the_certificates_of_the_directory(checkout: Path) -> None:
    python = checkout / ".venv" / "bin" / "python"
    python.write_text('#!/bin/sh\nprintf "%s|" "${MADKV_TLS_CA-none}" "$MADKV_TLS_CERT" "$MADKV_TLS_KEY"\n')
    shim = f"{checkout}/justmod/python"
    assert call(checkout, shim)[0] == ["none", "", ""]
    assert call(checkout, shim, MADKV_TLS="/t")[0] == ["/t/ca.pem", "/t/operator.pem", "/t/operator.key"]
    assert call(checkout, shim, MADKV_TLS="/t", MADKV_TLS_CA="/x", MADKV_TLS_CERT="/y")[0] == ["/x", "/y", ""]


@pytest.mark.parametrize(
    "change", ["newer", "older", "interpreter gone", "copied", "moved", "interrupted", "first version"]
)
def test_a_stale_environment_is_rebuilt(checkout: Path, change: str) -> None:
    call(checkout, f"{checkout}/justw")
    setup = checkout / "setup.py"
    time_s = int(setup.stat().st_mtime)
    match change:
        case "newer":
            os.utime(setup, (time_s + 5, time_s + 5))
        case "older":
            os.utime(setup, (time_s - 5, time_s - 5))
        case "interpreter gone":
            python = checkout / ".venv" / "bin" / "just"
            python.chmod(0o644)
        case "copied":
            checkout = Path(shutil.copytree(checkout, checkout.parent / "a copy"))
        case "moved":
            checkout = checkout.rename(checkout.parent / "moved")
        case "interrupted":
            (checkout / ".venv" / "ready").unlink()
        case "first version":  # that version kept no list of installed sets
            ready = checkout / ".venv" / "ready"
            ready.write_text("".join(ready.read_text().splitlines(keepends=True)[:3]))
            os.utime(ready, ns=(setup.stat().st_mtime_ns,) * 2)
    if change == "interpreter gone":
        # The fake installer repairs nothing; it only matters that it was invoked.
        done = subprocess.run([f"{checkout}/justw"], env={"PATH": PATH}, capture_output=True, text=True)
        assert "BOOTSTRAP" in done.stderr
        return
    assert call(checkout, f"{checkout}/justw")[1]
    assert not call(checkout, f"{checkout}/justw")[1]


def test_justw_notices_an_installed_copy_of_the_sources(checkout: Path) -> None:
    call(checkout, f"{checkout}/justw")
    make_files(checkout, INSTALLED_COPY)
    assert call(checkout, f"{checkout}/justw")[1]
    (checkout / INSTALLED_COPY).unlink()  # pip may leave the directory behind
    assert not call(checkout, f"{checkout}/justw")[1]


def test_a_checkout_by_git_for_windows_starts(checkout: Path) -> None:
    """Git for Windows converts line endings, and is often used for checkouts that run under WSL."""
    need("git")
    shutil.copy2(ROOT / ".gitattributes", checkout)
    clone = checkout.parent / "clone"
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-C", str(checkout))
    for words in (
        ("init", "-q"),
        ("add", "."),
        ("commit", "-q", "-m", "Add everything"),
        ("clone", "-q", "-c", "core.autocrlf=true", ".", str(clone)),
    ):
        subprocess.run([*git, *words], check=True, capture_output=True)
    assert b"\r" not in b"".join(path.read_bytes() for path in (clone / "justmod").iterdir() if path.is_file())
    assert call(clone, f"{clone}/justw", "--list")[0][-1] == "--list"


def test_a_missing_python_is_reported(checkout: Path) -> None:
    shutil.rmtree(checkout / ".venv")
    empty = checkout / "empty"
    empty.mkdir()
    environment = {"PATH": str(empty), "HOME": str(empty)}
    done = subprocess.run(["/bin/sh", f"{checkout}/justw"], env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("madkv: no Python 3.14") and done.stderr.count("\n") == 1
    assert "`uv python install 3.14`" in done.stderr and "apt install pipx" in done.stderr


UV_DIRECTORIES = pytest.mark.parametrize(
    ("variable", "below"),
    [("HOME", ".local/share/uv/python"), ("XDG_DATA_HOME", "uv/python"), ("UV_PYTHON_INSTALL_DIR", ".")],
)


@UV_DIRECTORIES
def test_a_python_of_uv_runs_the_installer(checkout: Path, variable: str, below: str) -> None:
    programs = checkout / below / "cpython-3.14.8-linux-x86_64-gnu/bin"
    programs.mkdir(parents=True)
    (programs / "python3").symlink_to(sys.executable)
    (checkout / ".venv/bin/python").write_text("#!/bin/sh\nexit 1\n")
    assert call(checkout, f"{checkout}/justw", PATH=str(checkout / "empty"), **{variable: str(checkout)})[1]


# --- Interpreters ----------------------------------------------------------------------------------------------------


def make_interpreter(directory: Path, name: str, prints: str, status: int = 0, optimised: int = 1) -> str:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / name
    path.write_text(f"#!/bin/sh\necho '{prints} {optimised}'\nexit {status}\n")
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def choose(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Limit discovery to the test's own interpreters and the one that runs the test."""
    monkeypatch.syspath_prepend(str(ROOT / "justmod"))
    import bootstrap

    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/usr/bin:/bin")
    monkeypatch.setenv("PYENV_ROOT", f"{tmp_path}/pyenv")
    monkeypatch.delenv("MADKV_PYTHON", raising=False)
    monkeypatch.setattr(
        bootstrap,
        "candidates",
        lambda found=bootstrap.candidates: [path for path in found() if path.startswith(str(tmp_path))],
    )
    yield tmp_path
    sys.modules.pop("bootstrap", None)


def chosen() -> str:
    import bootstrap

    return str(bootstrap.choose().path)


def test_a_working_interpreter_of_the_projects_version_is_chosen(choose: Path) -> None:
    import bootstrap

    assert (ROOT / ".python-version").read_text().strip() == ".".join(map(str, bootstrap.OLDEST))
    make_interpreter(choose / "bin", "python3.15", "not set up", status=127)
    make_interpreter(choose / "bin", "python3.14", "3 14 9", status=1)
    make_interpreter(choose / "bin", "python3", "3 16 0")
    make_interpreter(choose / "pyenv/versions/3.13.9/bin", "python3", "3 13 9")
    newer = make_interpreter(choose / "pyenv/versions/3.15.1/bin", "python3", "3 15 1")
    assert chosen() == newer
    make_interpreter(choose / "pyenv/versions/3.14.1/bin", "python3", "3 14 1")
    patched = make_interpreter(choose / "pyenv/versions/3.14.8/bin", "python3", "3 14 8")
    assert chosen() == patched


@UV_DIRECTORIES
def test_the_pythons_of_uv_are_candidates(
    choose: Path, monkeypatch: pytest.MonkeyPatch, variable: str, below: str
) -> None:
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.delenv("UV_PYTHON_INSTALL_DIR", raising=False)
    monkeypatch.setenv(variable, str(choose))
    make_interpreter(choose / "bin", "python3", "3 15 1")
    make_interpreter(choose / below / "cpython-3.14.9+freethreaded-linux-x86_64-gnu/bin", "python3", "3 14 9")
    plain = make_interpreter(choose / below / "cpython-3.14.8-linux-x86_64-gnu/bin", "python3", "3 14 8")
    assert chosen() == plain


def test_an_optimised_interpreter_is_preferred(choose: Path) -> None:
    make_interpreter(choose / "bin", "python3.14", "3 14 0", optimised=0)
    assert chosen().endswith("python3.14")
    optimised = make_interpreter(choose / "bin", "python3.15", "3 15 0")
    assert chosen() == optimised


def test_interpreters_are_found_without_a_home_directory(choose: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, in a container with an arbitrary user id."""

    def getpwuid(number: int) -> None:
        raise KeyError(f"getpwuid(): uid not found: {number}")

    monkeypatch.setattr(pwd, "getpwuid", getpwuid)
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.delenv("PYENV_ROOT")
    there = make_interpreter(choose / "bin", "python3", "3 14 0")
    assert chosen() == there


# --- Another checkout's environment -----------------------------------------------------------------------------------


def link(tmp_path: Path, made_for: str | None) -> tuple[Path, Path]:
    """Create a checkout whose .venv is a symlink. Return the checkout and the link's target."""
    root, target = tmp_path / "here", tmp_path / "there" / ".venv"
    shutil.copytree(ROOT / "justmod", root / "justmod")
    shutil.copy2(ROOT / "setup.py", root)
    make_files(target, "bin/tool")
    if made_for is not None:
        (target / "ready").write_text(f"{made_for}\n/usr/bin/some-python\nPython 3\n")
    (root / ".venv").symlink_to(target)
    return root, target


def bootstrap_in(root: Path) -> subprocess.CompletedProcess[str]:
    named = make_interpreter(root, "python", "3 14 1")
    command = [sys.executable, root / "justmod" / "bootstrap.py", "recipes"]
    return subprocess.run(command, env={"PATH": PATH, "MADKV_PYTHON": named}, capture_output=True, text=True)


@pytest.mark.parametrize("made_for", ["/some/where", None])
def test_an_environment_of_another_checkout_is_left_alone(tmp_path: Path, made_for: str | None) -> None:
    root, target = link(tmp_path, made_for)
    before = sorted((path, path.stat().st_mtime_ns) for path in target.rglob("*"))
    done = bootstrap_in(root)
    way_out = "remove it" if made_for is None else f"remove it, or run in {made_for}"
    assert (done.returncode, done.stderr) == (1, f"madkv: {root}/.venv is a link to {target}: {way_out}\n")
    assert sorted((path, path.stat().st_mtime_ns) for path in target.rglob("*")) == before
    assert (root / ".venv").is_symlink()


@pytest.mark.parametrize(
    ("version", "why"),
    [("3 13 4", "no working Python 3.14"), ("", "no working Python"), ("3 15 0", "but MADKV_PYTHON is")],
)
@pytest.mark.parametrize("files", [[], ["adopted", "install.log"], ["install.log", INSTALLER]])
def test_an_unusable_environment_of_the_user_is_left_alone(tmp_path, version, why, files) -> None:
    shutil.copytree(ROOT / "justmod", tmp_path / "justmod")
    shutil.copy2(ROOT / "setup.py", tmp_path)
    make_files(tmp_path / ".venv", "lib/precious.py", *files)
    if INSTALLER in files:
        (tmp_path / ".venv" / INSTALLER).write_text("uv")
    make_interpreter(tmp_path / ".venv/bin", "python", version)
    done = bootstrap_in(tmp_path)
    assert (tmp_path / ".venv/lib/precious.py").exists()
    assert done.returncode == 1 and why in done.stderr and "Remove or rename it" in done.stderr


# --- Package sets -----------------------------------------------------------------------------------------------------


class Installer:
    """A checkout's installer, with steps that only record pip's arguments."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        import bootstrap

        self.asked: list[str] = []
        self.ready_meanwhile: list[bool] = []
        self.fails = False
        self._bootstrap = bootstrap
        (root / "setup.py").write_text("")
        for name, path in {"ROOT": ".", "VENV": ".venv", "READY": ".venv/ready", "LOG": ".venv/install.log"}.items():
            monkeypatch.setattr(bootstrap, name, root / path)
        python = make_interpreter(root / ".venv/bin", "python", "3 14 1")
        make_interpreter(root / ".venv/bin", "just", "")
        make_files(root, ".venv/install.log")
        monkeypatch.setattr(bootstrap.fcntl, "flock", lambda *_: None)  # normally released at process exit
        monkeypatch.setattr(bootstrap, "PYTHON", python)
        monkeypatch.setattr(bootstrap, "empty_venv", lambda: None)
        monkeypatch.setattr(bootstrap, "run", self._run)
        make_interpreter(root / "bin", "python3", "3 14 1")

    def _run(self, words: list[str], lock: int) -> None:
        if "pip" in words:
            self.asked.append(words[-1])
            self.ready_meanwhile.append(self._bootstrap.is_ready("recipes"))
            if self.fails:
                sys.exit("no network")

    def need(self, name: str) -> str:
        """Run a recipe that needs this set. Return what pip was asked to install, or "" if it did not run."""
        self.asked.clear()
        self._bootstrap.main(name)
        return "".join(self.asked)


@pytest.fixture
def installer(choose: Path, monkeypatch: pytest.MonkeyPatch) -> Installer:
    return Installer(choose, monkeypatch)


def test_sets_are_added_and_never_removed(installer: Installer) -> None:
    assert installer.need("recipes") == ".[recipes]"
    assert installer.need("report") == ".[recipes,report]"
    assert [installer.need(name) for name in ("report", "recipes")] == ["", ""]
    os.utime(installer._bootstrap.ROOT / "setup.py", (1, 1))
    assert installer.need("recipes") == ".[recipes,report]"
    assert installer.ready_meanwhile == [False, True, False]


def test_an_installed_copy_of_the_sources_is_replaced(installer: Installer, tmp_path: Path) -> None:
    installer.need("report")
    make_files(tmp_path, INSTALLED_COPY)
    assert installer.need("recipes") == ".[recipes,report]"


def test_an_environment_with_too_old_a_python_is_made_anew(installer: Installer, tmp_path: Path, capsys) -> None:
    installer.need("recipes")
    make_interpreter(tmp_path / ".venv/bin", "python", "3 13 4")
    os.utime(tmp_path / "setup.py", (1, 1))
    capsys.readouterr()
    installer.need("recipes")
    assert "making .venv with Python 3.14" in capsys.readouterr().err


def test_a_set_that_uv_has_removed_is_installed_again(installer: Installer, tmp_path: Path) -> None:
    package = ".venv/lib/python3.14/site-packages/hpack/__init__.py"
    installer.need("peers")
    make_files(tmp_path, package)
    assert installer.need("peers") == ""
    (tmp_path / package).unlink()
    assert installer.need("dev") == ""
    assert "peers" in installer.need("peers")


def test_installed_sets_keep_working_if_an_addition_fails(installer: Installer) -> None:
    installer.need("recipes")
    installer.fails = True
    with pytest.raises(SystemExit):
        installer.need("dev")
    assert installer.need("recipes") == ""


def test_a_legacy_environment_keeps_its_sets(installer: Installer) -> None:
    installer.need("recipes")
    ready = installer._bootstrap.READY
    ready.write_text("".join(ready.read_text().splitlines(keepends=True)[:3]))
    assert installer.need("recipes") == ".[recipes,report,site,dev]"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("ERROR: Could not install packages due to an OSError: [Errno 28] No space left on device", "disk is full"),
        ("      FileNotFoundError: [Errno 2] No such file or directory: 'patch'", "and patch is missing"),
        ("      error: [Errno 2] No such file or directory: 'gcc'", "and gcc is missing"),
        ("error: command 'x86_64-linux-gnu-gcc' failed: No such file or directory", "x86_64-linux-gnu-gcc is missing"),
        ("lmdb/cpython.c:26:10: fatal error: Python.h: No such file or directory", "and Python.h is missing"),
        ("WARNING: Retrying after connection broken by 'NewConnectionError(…)': /simple/lmdb/", "cannot be reached"),
        ("ERROR: No matching distribution found for lmdb<4,>=3; extra == 'x'", "has no lmdb<4,>=3 for this Python"),
        ("Segmentation fault", "see the lines above"),
    ],
)
def test_a_failed_installation_says_why(
    choose: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], line: str, said: str
) -> None:
    """Output of an earlier installation in the same log is ignored."""
    import bootstrap

    monkeypatch.setattr(bootstrap, "ROOT", choose)
    monkeypatch.setattr(bootstrap, "LOG", choose / "install.log")
    bootstrap.LOG.write_text("No space left on device\n" if "space" not in line else "")
    with pytest.raises(SystemExit), (choose / "lock").open("w") as lock:
        bootstrap.run(["/bin/sh", "-c", 'echo "$0"; exit 1', line], lock.fileno())
    *shown, last = capsys.readouterr().err.splitlines()
    assert shown == [f"  {line}"] and last.startswith("madkv: the installation failed: ") and said in last
