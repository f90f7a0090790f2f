"""The machine simulation's workload for finding lost writes."""

from typing import Any

from twisted.python.failure import Failure

from madkv.errors import OutcomeUnknown
from tools.sim.cluster_clients import ClientHost, HostedCallLoop


class Ledger(HostedCallLoop):
    """A workload that writes each key only once, so that no later write can mask a lost one."""

    def __init__(self, host: ClientHost, number: int) -> None:
        super().__init__(host, number)
        self.acknowledged: set[bytes] = set()

    def _begin_call(self) -> None:
        self._values += 1
        key = self._key = b"~%d" % self._values  # outside the range that the other clients scan
        self._wait_for(f"PUT {key!r}", key, lambda: self._host.client.put(key, key))

    def _answered(self, result: Any) -> None:
        self.acknowledged.add(self._key)
        self._rest()

    def _lost(self) -> None:
        self._rest()

    def _failed(self, why: Failure) -> None:
        assert isinstance(why.value, Exception)
        if not why.check(OutcomeUnknown):
            self._host.errors.append(why.value)
        self._rest()
