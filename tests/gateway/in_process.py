"""A client for a gateway that runs in the test's process."""

from twisted.internet import reactor
from twisted.internet.address import UNIXAddress
from twisted.internet.defer import DeferredQueue
from twisted.internet.testing import StringTransport

from tools.harness.gateway import ANSWER_SECONDS_MAX, request


class Client(StringTransport):
    """A connection that has sent some commands."""

    def __init__(self, gateway, *commands):
        super().__init__(UNIXAddress(None))
        self._writes = DeferredQueue()
        self.connection = gateway.buildProtocol(None)
        self.connection.makeConnection(self)
        self.send(*commands)

    def send(self, *commands):
        self.connection.dataReceived(b"".join(request(*words) for words in commands))

    def write(self, data):
        super().write(data)
        self._writes.put(None)

    async def read_until(self, text):
        while text not in self.value():
            await self._writes.get().addTimeout(ANSWER_SECONDS_MAX, reactor)
        return self.value()
