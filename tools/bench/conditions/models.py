"""Runs the modelled disk and link. Both need the namespaces of `tools.harness.network.enter`."""

import fcntl
import mmap
import os
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tools.common.preload import compiler
from tools.harness.service import POLL_SECONDS, ServiceError

SYNC_SECONDS, READ_SECONDS, IOPS = 0.002, 0.0007, 3000
MACHINES = 3
QUIET_WAIT_SECONDS_MAX = 120
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
MAP_LOCKED = 0x2000


def build(name: str, directory: Path, *options: str) -> Path:
    """Compile one of this package's C programs, unless it is there already. Raises ServiceError."""
    program, source = directory / name, Path(__file__).with_name(f"{name}.c")
    if not program.exists():
        run(compiler() or "cc", "-O2", "-o", str(program), str(source), *options, "-lm")
    return program


def run(*words: str) -> None:
    """Run a command. Raises ServiceError if it fails."""
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ServiceError(f"{' '.join(words)}: {done.stderr.strip()}")


@contextmanager
def running(command: Sequence[str | Path], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process, and kill it at the end."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def cloud_disk(directory: Path, scratch: Path, *, is_cold: bool = False) -> Iterator[None]:
    """Put a directory on a modelled disk. Unless `is_cold`, its files are in the page cache, and reads are free."""
    program = build("cloud_disk", scratch, "-I/usr/include/fuse3", "-lfuse3")
    with running([program, directory, directory, *map(str, (SYNC_SECONDS, IOPS, READ_SECONDS * is_cold))]) as process:
        while not directory.is_mount():
            if process.poll() is not None:
                raise ServiceError("the modelled disk cannot be mounted")
            time.sleep(POLL_SECONDS)
        try:
            # FUSE limits the dirty pages of a mount, which a real disk does not.
            limits = Path(f"/sys/class/bdi/0:{os.minor(directory.stat().st_dev)}")
            (limits / "max_ratio").write_text("100")
            (limits / "strict_limit").write_text("0")
            with ExitStack() as maps:
                for path in () if is_cold else directory.rglob("*"):
                    if path.is_file() and path.stat().st_size:
                        maps.enter_context(_lock_in_memory(path))
                yield
        finally:
            run("umount", "--lazy", str(directory))


def _lock_in_memory(path: Path) -> mmap.mmap:
    """Load a file into the page cache, and keep it there. Some hosts reclaim idle pages although they have memory."""
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ)


@contextmanager
def in_memory(scratch: Path) -> Iterator[Path]:
    """Create a temporary directory whose files are in memory, so that the real disk's speed does not matter."""
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        run("mount", "-t", "tmpfs", "tmpfs", directory)
        try:
            yield Path(directory)
        finally:
            run("umount", "--lazy", directory)


def reads_of(directory: Path) -> int:
    """Return how many reads a modelled disk has served."""
    return os.statvfs(directory).f_files


def wait_until_quiet(directories: Sequence[Path]) -> None:
    """Wait until none of these modelled disks has been written to for a second. Raises ServiceError."""
    before = None
    for _ in range(QUIET_WAIT_SECONDS_MAX):
        if (writes := [os.statvfs(each).f_ffree for each in directories]) == before:
            return
        before = writes
        time.sleep(1)  # the quiet period itself
    raise ServiceError("an idle store keeps writing to its disk")


class Wire:
    """Three machines, each in a network namespace, and the modelled links between them. This process is near all."""

    def __init__(self, stack: ExitStack, scratch: Path) -> None:
        """Create perfect links. Leaving `stack` removes them."""
        self._control = stack.enter_context((scratch / "wire-control").open("wb", buffering=0))
        self.set()
        self.hosts = [f"10.77.0.{number + 1}" for number in range(MACHINES + 1)]
        devices = []
        for number, host in enumerate(self.hosts):
            name, ip = f"wire{number}", ["ip"]
            devices.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            stack.callback(os.close, devices[-1])
            fcntl.ioctl(devices[-1], TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            if number < MACHINES:
                run("ip", "netns", "add", name)
                stack.callback(run, "ip", "netns", "delete", name)
                run("ip", "link", "set", name, "netns", name)
                ip += ["-n", name]
            run(*ip, "link", "set", "lo", "up")
            run(*ip, "link", "set", name, "up", "txqueuelen", "20000")
            run(*ip, "address", "add", f"{host}/32", "dev", name)
            run(*ip, "route", "add", "10.77.0.0/29", "dev", name, "congctl", "cubic")
        command = [build("wire", scratch), self._control.name, *map(str, devices)]
        stack.enter_context(running(command, pass_fds=devices))

    def command(self, machine: int) -> list[str]:
        """Return the prefix that runs a command on a machine."""
        return ["ip", "netns", "exec", f"wire{machine}"]

    def set(self, round_trip_seconds: float = 0, loss: float = 0, bytes_per_second: float = 0) -> None:
        """Change all links between the machines. A rate of 0 is unlimited."""
        os.pwrite(self._control.fileno(), struct.pack("ddd", round_trip_seconds / 2, loss, bytes_per_second), 0)
