"""Collects the licence notices of the software that the site distributes."""

import json
import sysconfig
from importlib.metadata import distribution, packages_distributions
from pathlib import Path
from zipfile import ZipFile

from tools.site.manual import ROOT, BadSite

PYODIDE = """\
Pyodide is distributed under the Mozilla Public License 2.0: https://mozilla.org/MPL/2.0/
Its source code is at https://github.com/pyodide/pyodide, under the tag {version}.

It contains CPython, under the licence below, and the runtime of Emscripten, under the MIT licence. The notices of the
libraries within CPython are at https://docs.python.org/3/license.html
Pyodide's files are unchanged here, except that parts of the standard library were compiled to bytecode.
"""
NOT_DISTRIBUTED = ("esbuild", "@esbuild/", "@types/", "ws")
"""Prefixes of the npm packages that only the build uses."""


def notices(project: Path, archive: Path) -> str:
    """Return the notices for MadKV, the packages that npm installed in `project`, and the libraries in `archive`."""
    texts = {"MadKV": (ROOT / "LICENSE").read_text(encoding="utf-8")}
    for path, package in json.loads((project / "package-lock.json").read_text())["packages"].items():
        name = path.removeprefix("node_modules/")
        if name == "pyodide":
            texts[f"Pyodide {package['version']}"] = PYODIDE.format(version=package["version"])
            texts["CPython"] = Path(sysconfig.get_path("stdlib"), "LICENSE.txt").read_text(encoding="utf-8")
        elif name and not name.startswith(NOT_DISTRIBUTED):
            texts[f"{name} {package['version']}"] = (project / path / "LICENSE").read_text(encoding="utf-8")
    with ZipFile(archive) as packed:
        modules = {Path(name).parts[0].removesuffix(".py") for name in packed.namelist()} - {"madkv", "tools"}
    owners = packages_distributions()
    libraries = {library for module in modules for library in owners.get(module, ())} - {"madkv"}
    for library in map(distribution, [*sorted(libraries), "mkdocs-material"]):
        files = [file for file in library.files or () if file.name.startswith("LICENSE") and "-info" in file.parts[0]]
        if not files:
            raise BadSite(f"{library.name} was installed without its licence, which the site must include")
        texts[f"{library.name} {library.version}"] = "\n".join(file.read_text(encoding="utf-8") for file in files)
    return "\n\n".join(f"{name}\n{'=' * len(name)}\n\n{text.strip()}\n" for name, text in texts.items())
