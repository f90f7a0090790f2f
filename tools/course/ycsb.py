"""Downloads the official YCSB 0.17.0 release to `ycsb/`, unless it is already there."""

import os
import shutil
import sys
import tarfile
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.checkout import checkout
from tools.common.entry_point import run_tool

RELEASE = "ycsb-0.17.0"
URL = f"https://github.com/brianfrankcooper/YCSB/releases/download/0.17.0/{RELEASE}.tar.gz"
TIMEOUT_SECONDS = 30.0
CHUNK_BYTES = 1 << 20
BYTES_BETWEEN_PROGRESS = 50 << 20


class FetchError(Exception):
    """The download failed or has unexpected content. The message is a single line."""


class _ProgressReader:
    """A stream wrapper that reports progress on stderr, since the release is hundreds of megabytes."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._read_bytes = 0

    def read(self, size: int = CHUNK_BYTES) -> bytes:
        chunk = self._stream.read(size)
        before = self._read_bytes
        self._read_bytes += len(chunk)
        if before // BYTES_BETWEEN_PROGRESS != self._read_bytes // BYTES_BETWEEN_PROGRESS:
            print(f"  {self._read_bytes >> 20} MiB …", file=sys.stderr, flush=True)
        return chunk


def _checked(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members of an archive. Raises TarError for a path that escapes the target directory."""
    for member in archive:
        for path in (member.name, member.linkname):
            if path.startswith("/") or ".." in path.split("/"):
                raise tarfile.TarError(f"{path!r} escapes the target directory")
        yield member


def fetch(url: str, target: Path) -> None:
    """Download the release and unpack it to `target`, which appears atomically. Raises FetchError."""
    scratch = Path(tempfile.mkdtemp(prefix=f"{target.name}.partial.", dir=target.parent))
    try:
        with (
            urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response,
            tarfile.open(fileobj=cast(IO[bytes], _ProgressReader(response)), mode="r|gz") as archive,
        ):
            archive.extractall(scratch, _checked(archive))
        unpacked = scratch / RELEASE
        if not (unpacked / "bin").is_dir():
            raise FetchError(f"the archive at {url} is not {RELEASE}")
        unpacked.rename(target)
    except (OSError, EOFError, ValueError, tarfile.TarError) as error:
        reason = getattr(error, "reason", None) or error
        raise FetchError(f"cannot fetch YCSB from {url}: {reason}") from error
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def main() -> int:
    target = checkout() / "ycsb"
    if target.exists():
        print("ycsb/ already exists")
        return 0
    url = os.environ.get("MADKV_YCSB_URL", URL)
    print(f"fetching {url} …", file=sys.stderr, flush=True)
    try:
        fetch(url, target)
    except FetchError as error:
        print(f"{error}; benchmarks use the built-in generator", file=sys.stderr)
        return 1
    print(f"{RELEASE} is in ycsb/")
    return 0


if __name__ == "__main__":
    interrupt_on_terminate()
    run_tool("madkv ycsb", main)
