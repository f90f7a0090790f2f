"""A temporary Docker engine in private network, mount and PID namespaces. Requires Linux and root.

The engine has its own socket, configuration and images, and reaches no other host. Its containers, mounts and network
devices disappear with its namespaces.
"""

import os
import secrets
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

from tools.harness.service import ServiceError

PROGRAMS = {
    "dockerd": "docker.io",
    "docker": "docker.io",
    "containerd": "containerd",
    "runc": "runc",
    "iptables": "iptables",
    "ip": "iproute2",
    "unshare": "util-linux",
    "nsenter": "util-linux",
}
"""The programs that the engine needs, each with its Debian package."""
BASE = "madkv-base:local"
COMMAND_SECONDS_MAX = 600.0
START_SECONDS_MAX = 120.0
_UNSHARE = "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"

# An empty /run hides the sockets of any other engine. dockerd and containerd also write to the other two directories.
# This shell is process 1 of the namespace. It exits with dockerd, which is killed when the shell's stdin closes.
_RUN = """
set -e
ip link set lo up
for directory in /run /etc/docker /opt/containerd; do
    mkdir -p $directory
    mount -t tmpfs none $directory
done
mount --make-rshared /
exec 3<&0
dockerd "$@" &
engine=$!
(cat <&3; kill -KILL $engine) &
wait $engine
"""


class EngineRefused(ServiceError):
    """This machine does not let the engine start, or run a container."""


def refusal() -> str | None:
    """Return the reason if this machine refuses to create the engine's namespaces."""
    done = subprocess.run([*_UNSHARE, "true"], capture_output=True, text=True, check=False)
    return f"this machine refuses new namespaces: {done.stderr.strip()}" if done.returncode else None


class Engine:
    """A context manager. The engine keeps all its files in `root`, and has the tar file `base` as the image BASE."""

    def __init__(self, root: Path, base: Path) -> None:
        self._root, self._base = root, base
        self._cgroup = f"madkv-{secrets.token_hex(4)}"
        self._socket = f"unix://{root}/docker.sock"
        inherited = ("DOCKER_", "COMPOSE_", "BUILDX_", "BUILDKIT_", "MADKV_")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
        """The environment in which `docker` and `docker-compose` use this engine, and no other."""
        self.environment |= {"DOCKER_HOST": self._socket, "DOCKER_CONFIG": str(root / "client"), "MADKV_BASE": BASE}
        self.environment["DOCKER_BUILDKIT"] = "0"  # BuildKit needs the plugin buildx, which Debian 12 lacks.

    def __enter__(self) -> Self:
        """Start the engine. Raises EngineRefused and ServiceError."""
        options = [f"--host={self._socket}", f"--data-root={self._root}/data", f"--cgroup-parent=/{self._cgroup}"]
        options += ["--exec-opt=native.cgroupdriver=cgroupfs", "--dns=127.0.0.1"]  # No name server is there.
        with (self._root / "dockerd.log").open("wb") as log:
            self._process = subprocess.Popen(
                [*_UNSHARE, "sh", "-c", _RUN, "engine", *options],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=self.environment,
                start_new_session=True,  # Ctrl-C is for the caller, which then stops the engine.
            )
        try:
            self._wait_until_serving()
            self.run("docker", "import", self._base, BASE)
            try:
                self.run("docker", "run", "--rm", BASE, "true")
            except ServiceError as error:
                raise EngineRefused(f"the engine cannot run a container: {error}") from None
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()  # returns once the kernel has killed every process in the namespace
        shutil.rmtree(self._root / "data", ignore_errors=True)
        # Control groups belong to no namespace. Version 1 has a tree for each controller.
        cgroups = Path("/sys/fs/cgroup")
        for tree in [cgroups / self._cgroup, *cgroups.glob(f"*/{self._cgroup}")]:
            for directory, _children, _files in os.walk(tree, topdown=False):
                os.rmdir(directory)

    def _wait_until_serving(self) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        while self._process.poll() is None:
            with suppress(ServiceError):
                self.run("docker", "version")
                return
            if time.monotonic() > deadline:
                raise ServiceError(f"the engine did not answer within {START_SECONDS_MAX:g} s: {self._last_words()}")
            time.sleep(0.2)
        raise EngineRefused(f"the engine did not start: {self._last_words()}")

    def _last_words(self) -> str:
        return " ".join((self._root / "dockerd.log").read_text(errors="replace").splitlines()[-2:])

    @property
    def on_host(self) -> list[str]:
        """A command prefix that runs a command in the engine's network namespace, where ports are published."""
        return ["nsenter", f"--net=/proc/{self._process.pid}/ns/net"]

    def run(self, *command: str | Path, cwd: Path | None = None, stdin: bytes = b"") -> bytes:
        """Run a command with this engine's environment, and return its stdout. Raises ServiceError if it fails."""
        shown = " ".join(map(str, command))
        try:
            done = subprocess.run(
                command, cwd=cwd, env=self.environment, input=stdin, capture_output=True, timeout=COMMAND_SECONDS_MAX
            )
        except subprocess.TimeoutExpired:
            raise ServiceError(f"{shown}: did not finish within {COMMAND_SECONDS_MAX:g} s") from None
        if done.returncode:
            said = (done.stdout[-2000:] + done.stderr[-2000:]).decode(errors="replace").strip()
            raise ServiceError(f"{shown}: exit status {done.returncode}: {said}")
        return done.stdout
