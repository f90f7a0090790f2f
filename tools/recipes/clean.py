"""Remove build and test artefacts from the checkout.

Logs, reports, ycsb/ and the virtual environment are kept, so the next recipe starts immediately, even offline.
"""

import shutil
from pathlib import Path

from tools.common.checkout import checkout
from tools.common.entry_point import run_tool

AT_THE_ROOT = (
    *("*.egg-info", "build", "dist", "twistd.pid", "_trial_temp*"),
    *(".coverage", ".coverage.*", ".hypothesis", ".mypy_cache", ".pytest_cache", ".ruff_cache"),
)
SOURCES = ("justmod", "madkv", "tests", "tools", "twisted")


def by_products(root: Path) -> list[Path]:
    found = [path for pattern in AT_THE_ROOT for path in root.glob(pattern)]
    for source in SOURCES:
        found += (root / source).glob("**/__pycache__")
        found += (root / source).glob("**/dropin.cache")
    return found


def main() -> None:
    found = by_products(checkout())
    for path in found:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
    print(f"removed {len(found)} by-products" if found else "nothing to remove")


if __name__ == "__main__":
    run_tool("madkv clean", main)
