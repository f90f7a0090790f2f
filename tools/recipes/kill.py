"""Terminates the MadKV processes that were started from this checkout, and no others.

A process matches if its interpreter path is in this checkout's `.venv/bin` and it runs a `madkv` or `tools` module, the
`madkv` command, or twistd with a MadKV plugin. Ancestors of this process are spared, so a program can call `kill` and
continue.
"""

import shutil
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path

import psutil

from tools.common.checkout import checkout
from tools.common.entry_point import run_tool

GRACE_SECONDS = 5.0
KILL_SECONDS = 5.0
THIS_MODULE = "tools.recipes.kill"  # so that concurrent runs do not kill each other
PLUGINS = ("madkv-manager", "madkv-server", "madkv-start")
PACKAGES = ("madkv", "tools")
# Interpreter options that take a separate argument.
OPTIONS_WITH_VALUE = ("-W", "-X", "--check-hash-based-pycs")


def madkv_name(words: Sequence[str]) -> str | None:
    """Return the MadKV component that a command line runs, or None for any other program.

    `words` are the arguments after the interpreter.
    """
    rest = list(words)
    while rest and rest[0].startswith("-") and rest[0] not in ("-m", "-c", "-"):
        del rest[: 2 if rest[0] in OPTIONS_WITH_VALUE else 1]
    if not rest:
        return None
    if rest[0] == "-m":
        module = rest[1] if len(rest) > 1 else ""
        return module if module.split(".")[0] in PACKAGES else None
    script = Path(rest[0]).name
    if script == "twistd":
        return next((word for word in rest if word in PLUGINS), None)
    return script if script == "madkv" else None


def node_name(words: Sequence[str]) -> str:
    """Derive the node name, such as ` s0.1`, from a daemon's options. Return "" for other processes."""
    plugin = next((word for word in words if word in PLUGINS), None)
    options: dict[str, str] = {}
    for word, following in zip_longest(words, words[1:], fillvalue=""):
        name, equals, value = word.partition("=")
        if name in ("--partition", "--replica"):
            options[name] = value if equals else following
    if plugin in (None, "madkv-start") or (plugin == "madkv-server" and "--partition" not in options):
        return ""
    group = "m" if plugin == "madkv-manager" else f"s{options['--partition']}"
    return f" {group}.{options['--replica']}" if "--replica" in options else f" {group}"


def interpreter_of(process: psutil.Process, command: str) -> Path | None:
    """Return the path of a process's interpreter, resolving symbolic links in its directory.

    The interpreter is itself a link, which is left unresolved because it points outside the virtual environment.
    """
    # On macOS, a framework's `python` is a launcher. It executes the real interpreter, and passes on its own path.
    command = process.environ().get("__PYVENV_LAUNCHER__", command)
    if "/" not in command:
        found = shutil.which(command, path=process.environ().get("PATH"))
        if found is None:
            return None
        command = found
    path = Path(command) if command.startswith("/") else Path(process.cwd(), command)
    return path.parent.resolve() / path.name


def find(root: Path) -> list[tuple[psutil.Process, str]]:
    """Return the matching processes with their component names, excluding this process and its ancestors."""
    ourselves = psutil.Process()
    spared = {ourselves.pid, *(parent.pid for parent in ourselves.parents())}
    bin_directory = root.resolve() / ".venv" / "bin"
    found = []
    for process in psutil.process_iter():
        if process.pid in spared:
            continue
        try:
            words = process.cmdline()
            name = madkv_name(words[1:])
            if name is None or name == THIS_MODULE:
                continue
            interpreter = interpreter_of(process, words[0])
        except psutil.NoSuchProcess, psutil.AccessDenied, OSError:
            continue  # it has exited or belongs to another user
        if interpreter is not None and interpreter.parent == bin_directory:
            found.append((process, name + node_name(words)))
    return found


def end(processes: Sequence[psutil.Process], grace_seconds: float = GRACE_SECONDS) -> list[psutil.Process]:
    """Send SIGTERM, wait, then send SIGKILL to the survivors. Return any processes that are still running."""
    alive = list(processes)
    for send_signal, seconds in ((psutil.Process.terminate, grace_seconds), (psutil.Process.kill, KILL_SECONDS)):
        for process in alive:
            try:
                send_signal(process)
            except psutil.NoSuchProcess:
                pass
        _, alive = psutil.wait_procs(alive, seconds)
    return alive


def main() -> int:
    found = find(checkout())
    if not found:
        print("no MadKV process of this checkout is running")
        return 0
    left = end([process for process, _ in found])
    for process, name in found:
        print(f"{'could not end' if process in left else 'ended'} {name} (process {process.pid})")
    return 1 if left else 0


if __name__ == "__main__":
    run_tool("madkv kill", main)
