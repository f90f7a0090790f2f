"""Small loop-mounted ext4 file systems that can be filled up or made to fail. Requires Linux and root.

`enter` re-executes the tool in a private mount namespace, so the mounts are invisible to other programs and disappear
when the tool exits.
"""

import errno
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from madkv.storage.directory.directory import sync_directory
from tools.common import namespace
from tools.harness.service import ServiceError

MARK = "MADKV_MOUNTS"
DISK_BYTES = 64 << 20
ENVIRONMENT = os.environ | {"PATH": os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])}
"""Adds the sbin directories, which not every shell has in its PATH."""
TOOLS = ("unshare", "mount", "umount", "mkfs.ext4", "e2fsck")
BALLAST = "ballast"
FILL_CHUNK_BYTES = (1 << 20, 4096, 512)
CORRECTED = 1
"""The exit status of e2fsck after it has corrected errors."""


def why_impossible() -> str | None:
    """Return why this host cannot provide such disks, or None if it can."""
    missing = [tool for tool in TOOLS if shutil.which(tool, path=ENVIRONMENT["PATH"]) is None]
    if missing:
        return f"{' and '.join(missing)} {'is' if len(missing) == 1 else 'are'} not installed"
    if os.geteuid():
        return "loop mounts require root"
    with tempfile.TemporaryDirectory(prefix="madkv-disk-") as scratch:
        image = Path(scratch, "image")
        _create_image(image, DISK_BYTES)
        probe = 'mount -o loop "$0" "$1" && ls /sys/fs/ext4/*/trigger_fs_error'
        command = ["unshare", "--mount", "sh", "-c", probe, str(image), scratch]
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    return f"a loop mount failed: {done.stderr.strip().splitlines()[-1]}" if done.returncode else None


def enter() -> None:
    """Re-execute this program in a private mount namespace, unless it is already in one."""
    namespace.enter(MARK, ["--mount"])


class SmallDisk:
    """A file system of `size_bytes`, backed by `image` and mounted at `directory`. Call `enter` first."""

    def __init__(self, image: Path, directory: Path, size_bytes: int = DISK_BYTES) -> None:
        assert namespace.is_entered(MARK), "enter() first"
        self._image = image
        self.directory = directory
        directory.mkdir(parents=True)
        _create_image(image, size_bytes)
        self._mount()
        (directory / "lost+found").rmdir()

    def unmount(self) -> None:
        """Unmount the disk, which must not be in use."""
        _run("umount", str(self.directory))

    def fill(self) -> None:
        """Use up all free space."""
        with open(self.directory / BALLAST, "ab", buffering=0) as file:
            for size in FILL_CHUNK_BYTES:
                try:
                    while True:
                        file.write(bytes(size))
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def empty(self) -> None:
        """Undo `fill`."""
        (self.directory / BALLAST).unlink()
        sync_directory(self.directory)  # Otherwise a `trigger_error` and `repair` soon after would bring the file back.

    def trigger_error(self) -> None:
        """Trigger a file system error, after which the kernel rejects all writes, even to open files."""
        device = os.stat(self.directory).st_dev
        name = os.path.basename(os.path.realpath(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))
        Path("/sys/fs/ext4", name, "trigger_fs_error").write_text("injected fault\n")

    def repair(self) -> None:
        """Run fsck and remount, as a reboot would."""
        self.unmount()
        _run("e2fsck", "-p", "-f", str(self._image), statuses=(0, CORRECTED))
        self._mount()

    def _mount(self) -> None:
        """Mount the disk so that the first error makes it read-only."""
        _run("mount", "-o", "loop,errors=remount-ro", str(self._image), str(self.directory))


def _create_image(image: Path, size_bytes: int) -> None:
    with image.open("wb") as file:
        file.truncate(size_bytes)
    _run("mkfs.ext4", "-q", "-m", "0", str(image))


def _run(*words: str, statuses: tuple[int, ...] = (0,)) -> None:
    done = subprocess.run(words, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    if done.returncode not in statuses:
        raise ServiceError(f"{' '.join(words)}: {(done.stderr or done.stdout).strip()}")
