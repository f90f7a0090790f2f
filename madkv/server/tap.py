"""The options and entry point of `twistd madkv-server`."""

from functools import partial

from twisted.application.service import IService
from twisted.logger import Logger
from twisted.python import usage

from madkv.limits import PARTITIONS_MAX
from madkv.model.addresses import parse_address, parse_store_addresses
from madkv.node.daemon import daemon
from madkv.node.options import COMMON_OPTIONS, NodeOptions, Setup, usage_errors
from madkv.server.clustered import ClusteredServer
from madkv.server.in_memory import ServerInMemory


class Options(NodeOptions):
    """The server's command-line options."""

    program = "madkv-server"

    synopsis = "[options]"
    longdesc = (
        "A MadKV server. Without --managers it is a single server that keeps its pairs in memory. With them it is part "
        "of a cluster: it keeps its pairs in --backer, learns from the managers which keys its partition owns, and, "
        "with --replica, replicates them."
    )
    optParameters = [
        ["listen", "l", "0.0.0.0:3777", "HOST:PORT to listen on for clients, without managers."],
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
        self["ignored"] = self._ignored()
        super().postOptions()
        with usage_errors("listen"):
            self["listen"] = parse_address(self["listen"], port_min=0)
        if self["managers"] is None:
            for name in ("replica", "p2p-port", "bind", "backer"):
                if self[name] is not None:
                    raise usage.UsageError(f"--{name} goes with --managers")
            return
        if not self["backer"]:
            raise usage.UsageError("--backer is needed with --managers: where to keep the data")
        with usage_errors("managers"):
            self["managers"] = parse_store_addresses(self["managers"])
        self["setup"] = self.setup(self.number("partition", 0, PARTITIONS_MAX - 1), "api-port")

    def _ignored(self) -> str:
        """Return a log message about options that have no effect in this mode; empty if there are none.

        They are not rejected, because command lines that include them have always worked.
        """
        alone = self["managers"] is None
        names = ("api-port", "partition", "peers") if alone else ("listen",)
        given = ", ".join(f"--{name}" for name in names if self[name] != self.defaults[name])
        if not given:
            return ""
        if alone:
            return f"ignored without --managers: {given}; clients reach this server at --listen {self['listen']}"
        return (
            f"ignored with --managers: {given}; clients reach this server on --api-port {self['api-port']}, see --bind"
        )


def makeService(options: Options) -> IService:
    """Return the service for the server that the options describe. No file or port is opened yet."""
    if options["ignored"]:
        Logger().warn("{line}", line=options["ignored"])
    if options["managers"] is None:
        host, port = options["listen"]
        setup = Setup(0, None, port, bind=host)
        return daemon(options, setup, partial(ServerInMemory, setup))
    setup = options["setup"]
    return daemon(options, setup, partial(ClusteredServer, setup, managers=options["managers"], may_begin_serving=None))
