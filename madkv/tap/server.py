"""The options and entry point of `twistd madkv-server`."""

from functools import partial
from pathlib import Path

from twisted.application.service import IService
from twisted.python import usage

from madkv.client.certificates import STORE_DIRECTORY
from madkv.limits import PARTITIONS_MAX
from madkv.machine.options import StartOptions
from madkv.model.addresses import DEFAULT_ADDRESS, Address, parse_address, parse_store_addresses, show_address
from madkv.node.setup import Setup
from madkv.server.clustered import ClusteredServer
from madkv.server.in_memory import ServerInMemory
from madkv.system.local_addresses import LOOPBACK
from madkv.tap.daemon import daemon
from madkv.tap.options import COMMON_OPTIONS, NodeOptions, usage_errors


class Options(NodeOptions):
    """The server's command-line options."""

    program = "madkv-server"

    synopsis = "[options]"
    longdesc = (
        "A MadKV server. On its own, it runs a durable store of one machine in --backer, by default madkv-data; "
        "`twistd madkv-start` has all options of such a machine. With --managers it is one server of a cluster: it "
        "learns from them which keys its partition owns, and, with --replica, replicates them."
    )
    optFlags = [
        ["in-memory", None, "Keep the pairs only in memory, and lose them at exit."],
        ["new", None, "Confirm a new, empty store at a --listen address that other machines can reach."],
    ]
    optParameters = [
        ["listen", "l", None, f"HOST:PORT for clients, without managers; by default {DEFAULT_ADDRESS}, or the store's "
                              "previous address."],
        ["managers", "m", None, "HOST:PORT of each manager, separated by commas: makes this server part of a cluster."],
        ["partition", "p", "0", "Number of this server's partition, counted from 0."],
        ["replica", "r", None, "Number of this replica, counted from 0; without it, partitions are not replicated."],
        ["api-port", "a", "3777", "Port for clients, with --managers."],
        ["p2p-port", None, None, "Port for the other replicas, if it is not --api-port; requires --peers."],
        ["peers", None, "none", "HOST:P2P_PORT of the replicas in the order of their numbers, with or without this "
                                "one; by default the managers supply them."],
        *COMMON_OPTIONS,
    ]  # fmt: skip

    def postOptions(self) -> None:
        """Validate all values, so that an invalid one produces a one-line error."""
        super().postOptions()
        if self["managers"] is not None:
            self._refuse(("in-memory", "new", "listen"), "does not go with --managers: see --bind and --api-port")
            if not self["backer"]:
                raise usage.UsageError("--backer is needed with --managers: where to keep the data")
            with usage_errors("managers"):
                self["managers"] = parse_store_addresses(self["managers"])
            self["setup"] = self.setup(self.number("partition", 0, PARTITIONS_MAX - 1), "api-port", self["managers"])
            return
        self._refuse(("partition", "replica", "api-port", "p2p-port", "peers", "bind"), "goes with --managers")
        with usage_errors("listen"):
            host, port = parse_address(DEFAULT_ADDRESS if self["listen"] is None else self["listen"], port_min=0)
        if self["in-memory"]:
            self._refuse(("backer", "new"), "does not go with --in-memory")
            self.check_exposure([host])
            self["setup"] = Setup(0, None, port, bind=LOOPBACK if host == "localhost" else host)
        elif not port:
            raise usage.UsageError("--listen: a durable store needs a fixed port; port 0 goes with --in-memory")
        else:
            self._configure_machine(None if self["listen"] is None else (host, port))

    def _configure_machine(self, address: Address | None) -> None:
        from madkv.tap.machine import under_twistd  # The other servers start faster without it.

        machine = StartOptions(
            dir=Path(STORE_DIRECTORY) if self["backer"] is None else self.backer(),
            address=address,
            new=bool(self["new"]),
            insecure=bool(self["insecure"]),
            tls=self["tls"],
            http=self["http"] and show_address(self["http"]),
        )
        self["machine"] = under_twistd(machine, self)

    def why_wait(self) -> str:
        """Return what a restarting server still lacks of its network."""
        if "machine" not in self:
            return super().why_wait()
        from madkv.machine.command_line import why_wait

        return why_wait(self["machine"])

    def _refuse(self, names: tuple[str, ...], why: str) -> None:
        """Raise UsageError if one of these options, which would have no effect, is given."""
        for name in names:
            if self[name] != self.defaults[name]:
                raise usage.UsageError(f"--{name} {why}")


def makeService(options: Options) -> IService:
    """Return the service for the server that the options describe. No file or port is opened yet."""
    if "machine" in options:
        from madkv.tap import machine

        return machine.makeService(options)
    setup = options["setup"]
    if options["in-memory"]:
        return daemon(options, setup, partial(ServerInMemory, setup))
    managers = options["managers"]
    return daemon(options, setup, partial(ClusteredServer, setup, managers=managers, may_begin_serving=None), managers)
