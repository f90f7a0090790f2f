"""A manager's handlers for the requests that concern membership and addresses.

Only the leader serves servers and operators, and only after a linearizable read. So a lagging manager cannot reject a
server or advise an operator to replace a disk. Any manager serves the partition map from its local state. A stale map
is harmless, since servers check ownership on every request.
"""

from madkv.manager.address_handlers import AddressHandlers
from madkv.manager.context import ManagerContext
from madkv.manager.machine_handlers import MachineHandlers
from madkv.manager.registrar import Registrar
from madkv.manager.spreader import Spreader


class Handlers:
    """The four groups of handlers, and the context that they share."""

    def __init__(self, context: ManagerContext) -> None:
        self.context = context
        self.addresses = AddressHandlers(context)
        self.spreader = Spreader(context, self.addresses)
        self.machines = MachineHandlers(context, self.addresses, self.spreader)
        self.registrar = Registrar(context, self.addresses, self.spreader)
