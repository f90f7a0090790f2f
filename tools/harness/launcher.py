"""The base of all launchers: of machines, of separate nodes, and of etcd's members."""

import os
import signal
import subprocess
from contextlib import suppress

from madkv.system.processes import FoundProcess
from madkv.trial_cluster import cluster
from tools.harness import forking


class Launcher[Id](cluster.Launcher[Id]):
    """Starts, stops and pauses processes. In tests, it forks those of MadKV."""

    _popen = staticmethod(forking.popen)

    def process(self, node: Id) -> subprocess.Popen[bytes]:
        """Return the process of a node that this object started, even if it has exited."""
        process = self._processes[node]
        assert not isinstance(process, FoundProcess)
        return process

    def terminate(self, *nodes: Id) -> bool:
        """Stop nodes with SIGTERM. Return whether all exited in time, and none crashed while shutting down."""
        running = [self._processes[node] for node in nodes if self.is_running(node)]
        return super().terminate(*nodes) and all(process.poll() in (0, -signal.SIGTERM) for process in running)

    def pause(self, node: Id) -> None:
        """Pause a node and its child processes with SIGSTOP. Their connections stay open."""
        self._signal_group(node, signal.SIGSTOP)

    def resume(self, node: Id) -> None:
        """Resume a paused node."""
        self._signal_group(node, signal.SIGCONT)

    def _signal_group(self, node: Id, number: signal.Signals) -> None:
        if pid := self.pid(node):
            with suppress(ProcessLookupError):
                os.killpg(pid, number)
