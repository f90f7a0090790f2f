"""Packs the Python code that the browser needs. npm/build.mjs runs this in Pyodide, and mounts the directories.

It imports the worker's code and tries it, so an import that a browser lacks, such as `lmdb`, fails the build. Every
module that was loaded gets its bytecode: compiling them in the browser would double the time to the first picture.
"""

import json
import py_compile
import sys
import tempfile
from importlib.util import cache_from_source
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

CHECKOUT, LIBRARIES, OUTPUT = Path("/checkout"), Path("/libraries"), Path("/output")
INSTALLED = Path("/madkv")
"""Where page/worker.js unpacks the archive."""
DATA = "tools/exercises/*.toml", "tools/sim/trace/template/*"


def load_modules() -> set[Path]:
    """Use the laboratory and the exercises' simulator once, and return the files of all loaded modules."""
    from tools.exercises.exercise import exercises
    from tools.exercises.search import attempts
    from tools.site.worker import answer_laboratory

    def ask(**fields: str) -> str:
        return str(json.loads(answer_laboratory(json.dumps(fields), print))["result"])

    session = ask(path="scenario", name="figure-8")
    ask(path="view", session=session)
    ask(path="story", session=session)
    _, seed, prepare = next(attempts(exercises()[0]))
    prepare().run(seed)
    return {Path(file) for module in list(sys.modules.values()) if (file := getattr(module, "__file__", None))}


def bytecode(source: bytes, name: Path) -> bytes:
    """Compile a module. The bytecode holds a hash of the source, so that an exercise can still patch it."""
    with tempfile.TemporaryDirectory() as directory:
        path, compiled = Path(directory, "source"), Path(directory, "bytecode")
        path.write_bytes(source)
        mode = py_compile.PycInvalidationMode.CHECKED_HASH
        py_compile.compile(str(path), str(compiled), str(name), doraise=True, invalidation_mode=mode)
        return compiled.read_bytes()


def write_archive(name: str, files: dict[str, bytes]) -> None:
    with ZipFile(OUTPUT / name, "w") as archive:
        for path, content in sorted(files.items()):
            archive.writestr(ZipInfo(path), content, ZIP_DEFLATED)


def main() -> None:
    """Write madkv.zip, with MadKV and its libraries, and python_stdlib.zip."""
    sys.dont_write_bytecode = True
    sys.path += [str(CHECKOUT), str(LIBRARIES)]
    loaded = load_modules()

    files = {}
    for path in loaded | {path for pattern in DATA for path in CHECKOUT.glob(pattern)}:
        if path.is_relative_to(CHECKOUT) or path.is_relative_to(LIBRARIES):
            name = Path(*path.parts[2:])
            files[str(name)] = source = path.read_bytes()
            if name.suffix == ".py":
                files[cache_from_source(str(name))] = bytecode(source, INSTALLED / name)
    write_archive("madkv.zip", files)

    standard_library = Path(json.__file__).parents[1]
    with ZipFile(standard_library) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    for path in loaded:
        if path.is_relative_to(standard_library):
            name = path.relative_to(standard_library)
            files[f"{name}c"] = bytecode(files.pop(str(name)), path)
    write_archive("python_stdlib.zip", files)


if __name__ == "__main__":
    main()
