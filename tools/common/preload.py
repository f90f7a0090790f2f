"""Builds small C libraries that are preloaded into processes to trace their system calls or inject failures."""

import shutil
import subprocess
from functools import cache
from pathlib import Path


class NoCompiler(Exception):
    """The library cannot be built on this host."""


@cache
def compiler() -> str | None:
    """Return the path of a C compiler, or None if there is none."""
    return next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)


def build(source: Path, directory: Path) -> Path:
    """Compile a source file into a shared library in `directory`. Raises NoCompiler."""
    command = compiler()
    if command is None:
        raise NoCompiler(f"no C compiler (cc, gcc or clang) found: {source.name} cannot be built")
    library = directory / f"{source.stem}.so"
    options = ["-O1", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
    done = subprocess.run([command, *options, "-o", str(library), str(source), "-ldl"], capture_output=True, text=True)
    if done.returncode:
        raise NoCompiler(f"{command} cannot build {source.name}: {done.stderr.strip().splitlines()[-1]}")
    return library
