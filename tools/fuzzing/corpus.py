"""The fuzzing corpus: one file per target, with one Python bytes literal per line, shortest first.

To add an input, add its line. `fuzz::minimise` drops inputs that add no coverage.
"""

import ast
from collections.abc import Iterable
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent / "corpus"


def file_of(target: str) -> Path:
    """Return the path of a target's corpus."""
    return DIRECTORY / f"{target}.txt"


def load(target: str) -> list[bytes]:
    """Return a target's corpus. Raises ValueError for a line that is not a bytes literal."""
    found: list[bytes] = []
    path = file_of(target)
    for number, line in enumerate(path.read_text().splitlines() if path.exists() else [], 1):
        try:
            data = ast.literal_eval(line)
        except SyntaxError:
            data = None
        if not isinstance(data, bytes):
            raise ValueError(f"{path}, line {number}: not a bytes literal, such as b'\\x00'")
        found.append(data)
    return found


def save(target: str, inputs: Iterable[bytes]) -> None:
    """Replace a target's corpus."""
    lines = [f"{data!r}\n" for data in sorted(set(inputs), key=lambda data: (len(data), data))]
    DIRECTORY.mkdir(exist_ok=True)
    file_of(target).write_text("".join(lines))
