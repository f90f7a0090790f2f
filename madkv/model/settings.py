"""The immutable settings that a cluster is bootstrapped with. No I/O."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise

import attrs

from madkv.errors import InvalidArgument, Rejected, shown
from madkv.limits import KEY_BYTES_MAX, PARTITIONS_MAX, REPLICAS_MAX
from madkv.model.addresses import Address, parse_address, show_address
from madkv.model.partitions import MANAGERS


@contextmanager
def about(name: str) -> Iterator[None]:
    """Prefix the message of any InvalidArgument with the argument's name."""
    try:
        yield
    except InvalidArgument as error:
        raise InvalidArgument(f"{name}: {error}") from None


def check_group_size(size: int) -> None:
    """Raise InvalidArgument unless the size is odd and in range.

    An even-sized group tolerates no more failures than a group with one replica fewer.
    """
    if not 1 <= size <= REPLICAS_MAX or size % 2 == 0:
        raise InvalidArgument(f"a group has 1, 3, 5, 7 or {REPLICAS_MAX} replicas, not {size}")


def check_ports(
    group: str, one: int, its: Sequence[int], other: int, others: Sequence[int], *, before: str = ""
) -> None:
    """Raise Rejected if two replicas disagree about the p2p ports of their group.

    `its` and `others` are the ports known to replicas `one` and `other`, indexed by replica number. `before` is
    inserted before the second "with" in the message.
    """
    for number, (here, there) in enumerate(zip(its, others, strict=True)):
        if here != there:
            named = [
                f"--p2p-port {port}" if replica == number else f"port {port} for {group}.{number} in --peers"
                for replica, port in ((one, here), (other, there))
            ]
            raise Rejected(f"{group}.{one} was started with {named[0]}, {group}.{other} {before}with {named[1]}")


def port_offset(group: int) -> int:
    """Return the distance from a machine's port to that of a group's node, if each partition has its own port."""
    return 0 if group == MANAGERS else 1 + group


def shifted(address: Address, offset: int) -> Address:
    """Return an address whose port is higher by `offset`."""
    return address[0], address[1] + offset


@attrs.frozen
class Settings:
    """The replication factor, the server addresses and the split keys.

    Raises InvalidArgument if they are inconsistent.
    """

    rf: int
    """The replication factor: replicas per partition."""
    servers: tuple[Address, ...]
    """The servers' client addresses, ordered by partition and then by replica."""
    splits: tuple[bytes, ...] = ()
    """The first key of each partition except partition 0; empty if MadKV chooses the ranges."""
    port_per_partition: bool = False
    """Whether each server of a machine has its own port, as with `madkv start --partitions`."""

    @classmethod
    def of_machine(cls, address: Address, partitions: int, splits: tuple[bytes, ...] = ()) -> "Settings":
        """Return the settings of a store that the machine at `address` bootstraps."""
        if partitions == 1:
            return cls(1, (address,), splits)
        return cls(1, tuple(shifted(address, port_offset(each)) for each in range(partitions)), splits, True)

    def __attrs_post_init__(self) -> None:
        check_group_size(self.rf)
        count = len(self.servers)
        if not count or count % self.rf:
            raise InvalidArgument(f"{count} servers cannot be divided into partitions with {self.rf} replicas each")
        if self.partitions > PARTITIONS_MAX:
            raise InvalidArgument(f"a cluster has at most {PARTITIONS_MAX} partitions, not {self.partitions}")
        for number, address in enumerate(self.servers):
            if address in self.servers[:number]:
                raise InvalidArgument(f"{show_address(address)} is listed twice among the servers")
        if self.splits:
            if len(self.splits) != self.partitions - 1:
                raise InvalidArgument(
                    f"{self.partitions} partitions need {self.partitions - 1} split keys, not {len(self.splits)}"
                )
            if not all(0 < len(split) <= KEY_BYTES_MAX for split in self.splits):
                raise InvalidArgument(f"a split key has 1 to {KEY_BYTES_MAX} bytes")
            for split, following in pairwise(self.splits):
                if following <= split:  # often caused by a leading space, so quote both keys
                    why = f"'{shown(split)}' is followed by '{shown(following)}'"
                    raise InvalidArgument(f"split keys must ascend, without duplicates: {why}")

    @property
    def partitions(self) -> int:
        """Return the number of partitions."""
        return len(self.servers) // self.rf

    @property
    def addresses(self) -> dict[tuple[int, int], Address]:
        """Return the servers' client addresses, keyed by partition and replica."""
        return {divmod(number, self.rf): address for number, address in enumerate(self.servers)}

    def address_of(self, group: int, machine: Address) -> Address:
        """Return the address of a group's node on the machine with this address."""
        return shifted(machine, port_offset(group) * self.port_per_partition)

    def machine_address(self, group: int, node: Address) -> Address:
        """Return the address of the machine whose node of this group has this address."""
        return shifted(node, -port_offset(group) * self.port_per_partition)

    def addresses_on(self, machine: Address) -> list[Address]:
        """Return the distinct addresses of the nodes on the machine with this address, starting with that one."""
        return list(dict.fromkeys(self.address_of(group, machine) for group in (MANAGERS, *range(self.partitions))))

    def encode(self) -> bytes:
        """Encode the settings as JSON, with split keys in hexadecimal."""
        fields = {
            "rf": self.rf,
            "servers": [show_address(address) for address in self.servers],
            "splits": [split.hex() for split in self.splits],
            **({"port_per_partition": True} if self.port_per_partition else {}),
        }
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, data: bytes) -> "Settings":
        """Decode the output of `encode`. Raises ValueError if the data is malformed."""
        try:
            fields = json.loads(data)
            rf, servers, splits = fields["rf"], fields["servers"], fields["splits"]
            if type(rf) is not int:
                raise ValueError("rf is not a number")
            has_ports = fields.get("port_per_partition") is True
            return cls(rf, tuple(map(parse_address, servers)), tuple(map(bytes.fromhex, splits)), has_ports)
        except (KeyError, TypeError, AttributeError, RecursionError, InvalidArgument) as error:
            raise ValueError(f"not settings of a cluster: {error}") from None

    def difference(self, other: "Settings", *, may_have_moved: bool = False) -> str | None:
        """Describe how these settings differ from `other`, in terms of manager options; None if they are equal.

        With `may_have_moved`, server addresses may differ as long as their number is the same.
        """
        if self.rf != other.rf:
            return f"--server-rf {self.rf}, not {other.rf}"
        if self.servers != other.servers:
            if len(self.servers) != len(other.servers):
                return f"{len(self.servers)} --servers, not {len(other.servers)}"
            if may_have_moved:
                return attrs.evolve(self, servers=other.servers).difference(other)
            at = next(at for at, (a, b) in enumerate(zip(self.servers, other.servers, strict=True)) if a != b)
            return f"{show_address(self.servers[at])}, not {show_address(other.servers[at])}, among --servers"
        if self.splits != other.splits:
            return f"--splits {_show(self.splits)}, not {_show(other.splits)}"
        return None


def _show(splits: tuple[bytes, ...]) -> str:
    return ",".join(shown(split, KEY_BYTES_MAX) for split in splits) or "left out"
