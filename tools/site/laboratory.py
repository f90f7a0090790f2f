"""Builds the site's directory `lab`: the laboratory and the exercises, with the Python that runs them in the browser.

npm fetches Pyodide and the editor into a temporary directory, and checks them against npm/package-lock.json.
"""

import base64
import hashlib
import json
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path

from tools.exercises.answer import RUN_CPU_SECONDS_MAX
from tools.exercises.exercise import Exercise, exercises
from tools.lab.replayer import CONSTANTS
from tools.lab.server import FILES
from tools.sim.trace.page import script_of_pages
from tools.site.licences import notices
from tools.site.manual import HERE, ROOT, BadSite

PAGE = HERE / "page"
PYODIDE = {
    "pyodide.mjs": "pyodide.js",  # Not every file server knows that .mjs is JavaScript.
    "pyodide.asm.mjs": "pyodide.asm.js",
    "pyodide.asm.wasm": "pyodide.asm.wasm",
    "pyodide-lock.json": "pyodide-lock.json",
}
"""The files that are copied from Pyodide, with their names in the site. pack.py writes its standard library."""


def write_laboratory(directory: Path) -> None:
    """Write the directory. Raises BadSite."""
    shutil.copytree(PAGE, directory)
    for path, (file, _) in FILES.items():
        if not (copy := directory / (path[1:] or "index.html")).exists():  # the site has its own backend.js
            shutil.copyfile(file, copy)
    for page in directory.glob("*.html"):
        page.write_text(_for_site(page.read_text(encoding="utf-8")), encoding="utf-8")
    python = directory / "python"
    python.mkdir()
    (directory / "worker.js").rename(python / "worker.js")
    with tempfile.TemporaryDirectory(prefix="madkv-npm-") as name:
        project = shutil.copytree(HERE / "npm", Path(name, "npm"), ignore=shutil.ignore_patterns("node_modules"))
        install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
        _run(install, project, "npm could not fetch Pyodide and the editor")
        pack = ["node", "build.mjs", str(ROOT), sysconfig.get_path("purelib"), str(project)]
        _run(pack, project, "the laboratory could not be packed for the browser")
        for built in ("madkv.zip", "python_stdlib.zip"):
            shutil.copyfile(project / built, python / built)
        shutil.copyfile(project / "bundle.js", directory / "editor.js")
        for source, copied in PYODIDE.items():
            shutil.copyfile(project / "node_modules/pyodide" / source, python / copied)
        (directory / "licences.txt").write_text(notices(project, python / "madkv.zip"), encoding="utf-8")
    constants = CONSTANTS | {
        "exercises": [_task(exercise) for exercise in exercises()],
        "silenceSecondsMax": RUN_CPU_SECONDS_MAX,
        "downloadBytes": sum(file.stat().st_size for file in python.iterdir() if file.suffix != ".js"),
    }
    (directory / "constants.js").write_text(f"export default {json.dumps(constants)};\n")


def _run(command: list[str], directory: Path, failure: str) -> None:
    done = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise BadSite(f"{failure}:\n{done.stdout}{done.stderr}".rstrip())


def _for_site(page: str) -> str:
    """Add the site's style sheet, and the content security policy, which a file server would not send.

    A trace opens in a new tab that inherits the policy, so the policy allows the one inline script of trace pages.
    """
    digest = base64.b64encode(hashlib.sha256(script_of_pages().encode()).digest()).decode()
    policy = (
        f"default-src 'self'; script-src 'self' 'sha256-{digest}'; style-src 'self' 'unsafe-inline'; "
        "img-src 'self' data:; base-uri 'none'; form-action 'none'"
    )
    page = page.replace("<title>", f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n<title>', 1)
    return page.replace("</head>", '<link rel="stylesheet" href="site.css">\n</head>', 1)


def _task(exercise: Exercise) -> dict[str, object]:
    return {
        "number": exercise.number,
        "name": str(exercise),
        "title": exercise.title,
        "section": exercise.section,
        "signature": exercise.signature,
        "paragraphs": [*exercise.task.strip().split("\n\n"), f"Return {exercise.result}"],
        "arguments": [(argument.name, argument.text) for argument in exercise.arguments],
    }
