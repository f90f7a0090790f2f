"""The options and entry point of `twistd madkv-manager`."""

from functools import partial

from twisted.application.service import IService
from twisted.python import usage

from madkv.limits import REPLICAS_MAX
from madkv.manager.manager import Manager
from madkv.model.addresses import parse_addresses
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings, check_group_size
from madkv.tap.daemon import daemon
from madkv.tap.options import COMMON_OPTIONS, NodeOptions, usage_errors


class Options(NodeOptions):
    """The manager's command-line options."""

    program = "madkv-manager"

    synopsis = "[options]"
    longdesc = (
        "A MadKV cluster manager: servers register with it, and clients fetch the partition map from it. With "
        "--replica it is one of several, all of which are needed to bootstrap; afterwards a majority is enough. "
        "--server-rf, --splits and the number of --servers cannot change after the first start."
    )
    optParameters = [
        ["servers", "s", None, "HOST:PORT of each server, as clients reach them, separated by commas: the replicas of "
                               "partition 0 in the order of their numbers, then those of partition 1, and so on."],
        ["server-rf", "f", "1", "Replicas per partition: 1, 3, 5, 7 or 9."],
        ["splits", None, None, "Keys at which partitions 1, 2, ... start, separated by commas; by default each gets "
                               "an equal share of each family of common keys."],
        ["man-port", "m", "3666", "Port for servers and clients."],
        ["replica", "r", None, "This manager's number, starting at 0; omit it for a single manager."],
        ["p2p-port", None, None, "Port for the other managers, if it is not --man-port."],
        ["peers", None, "none", "HOST:P2P_PORT of the managers in the order of their numbers, with or without this "
                                "one, or none."],
        *COMMON_OPTIONS,
    ]  # fmt: skip

    def postOptions(self) -> None:
        """Validate all values, so that a usage error is reported in one line."""
        super().postOptions()
        for name, what in (("servers", "the addresses of the servers"), ("backer", "the data directory")):
            if not self[name]:
                raise usage.UsageError(f"--{name} is required: {what}")
        rf = self.number("server-rf", 1, REPLICAS_MAX)
        with usage_errors("server-rf"):
            check_group_size(rf)
        with usage_errors("servers"):
            servers = tuple(parse_addresses(self["servers"]))
            Settings(rf, servers)
        setup = self["setup"] = self.setup(MANAGERS, "man-port", servers)
        with usage_errors("peers"):
            check_group_size(len(setup.peers) + 1)
        with usage_errors("splits"):
            splits = () if self["splits"] is None else self["splits"].encode(errors="surrogateescape").split(b",")
            self["settings"] = Settings(rf, servers, tuple(splits))


def makeService(options: Options) -> IService:
    """Return the manager process that the options describe, without opening any file or port."""
    setup, settings = options["setup"], options["settings"]
    create = partial(Manager, setup, settings=settings, joins=None, observer=None, ca=None)
    return daemon(options, setup, create, list(settings.addresses.values()))
