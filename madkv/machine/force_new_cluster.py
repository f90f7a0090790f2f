"""`madkv start --alone`: the copy of one machine becomes a new cluster, because the others are lost for good.

The machine gets a new disk id, and with it the cluster gets a new id: the old one may still run somewhere. One commit
in each replica's store makes it the only member of its group, so everything in its log counts from then on. If the
machine fails in between, its next start continues, with the disk id in the file ALONE.
"""

import time
from contextlib import ExitStack, closing
from pathlib import Path

import attrs

from madkv.addresses import show_address
from madkv.errors import Rejected, Removed
from madkv.levels import LATEST
from madkv.manager.cluster_state import cluster_id
from madkv.manager.placement import ClusterFSM
from madkv.node.address_cache import AddressCache
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.state.operations import GoAlone, Operation, WriteBatch, decode, encode
from madkv.status.query import ask_statuses
from madkv.storage.batch import Batch
from madkv.storage.directory import (
    ADDRESSES_FILE,
    IDENTITY_FILE,
    Directory,
    Identity,
    new_disk_id,
    parse_disk_id,
    write_durably,
)
from madkv.storage.durable import DurableStorage
from madkv.storage.records import Damaged
from madkv.tls import TLSFiles
from madkv.wire.transactions import encode_number, token_at
from madkv.wire.writes import RAISE_TOKEN, single

ALONE = "ALONE"
READ_BYTES = 1 << 20


def begin_alone(root: Path, number: int, alone: bool, is_new: bool, files: TLSFiles | None) -> bool:
    """Before a start, look for the other machines, and go on `alone` if that is asked. Return whether this was done.

    Raises MadKVError or OSError if this machine must not start.
    """
    if is_new:
        if alone:
            raise Rejected(f"there is no copy of a store in {root}, with which this machine could go on alone")
        return False
    is_begun = (root / ALONE).exists()
    if not is_begun:
        check_others(root / f"m.{number}", files, alone=alone)
    if alone or is_begun:
        go_alone(root, number)
    return alone or is_begun


def check_others(manager: Path, files: TLSFiles | None, *, alone: bool) -> None:
    """Ask the other machines of a store before this one starts. `manager` is the directory of the manager here.

    Raises Removed if one of them has gone on alone. If this one should do that, raises Rejected if another one answers.
    """
    known, ours = AddressCache(manager), Identity.from_json((manager / IDENTITY_FILE).read_text()).cluster
    addresses = [show_address(known[name]) for name in sorted(known) if name.startswith("m.")]
    if alone and not addresses:
        raise Rejected("no other machine belongs to this store: start it without --alone")
    for address, said in zip(addresses, ask_statuses([f"m@{each}" for each in addresses], files), strict=True):
        if isinstance(said, str):
            continue  # it does not answer
        if ours in said.get("former", ()):
            raise Removed(
                f"the machine at {address} has gone on alone, as cluster {said['cluster']}: to join it, start this one "
                "on an empty directory"
            )
        if alone and said.get("cluster") in ("", ours):
            raise Rejected(f"this machine is not alone: {address} answers. `madkv remove` removes lost machines")


def go_alone(root: Path, number: int) -> None:
    """Make the replicas in this directory a new cluster. Call it again after a crash.

    Raises MadKVError or OSError. Without a complete copy of the data, nothing has changed then.
    """
    marker, manager = root / ALONE, root / f"m.{number}"
    disk = (parse_disk_id(marker.read_text()) if marker.exists() else None) or new_disk_id()
    me = Member(number, disk)
    with ExitStack() as stack:
        stores = {
            place: stack.enter_context(closing(_opened(place, me)))
            for place in (manager, *sorted(root.glob(f"s*.{number}")))
        }
        machine = _state_in(stores[manager])
        if machine.founded is None or not all(store.last_index for store in stores.values()):
            raise Rejected(f"{root} has no complete copy of the data: this machine was still joining")
        write_durably(marker, f"{disk.hex()}\n")
        token = encode_number(token_at(time.time()))
        for place, store in stores.items():
            operation: Operation = GoAlone(*me)
            if place != manager:  # Resources that check tokens have seen those of the old cluster.
                start = machine.ownership_of(int(place.name[1:].partition(".")[0])).ranges[0].start
                operation = WriteBatch((single(RAISE_TOKEN, start or b"\0", token),))
            _separate(store, me, operation)
            (place / ADDRESSES_FILE).unlink(missing_ok=True)
    marker.unlink()


def _opened(place: Path, me: Member) -> DurableStorage:
    """Open a replica's store. An interrupted attempt may have given it its new identity already."""
    directory = Directory(place, None, place.name, me.disk)
    before, nobody = directory.identity, Configuration(frozenset())
    if directory.is_new:
        directory.close()
        raise Rejected(f"{place} has no data: this machine was still joining")
    directory.identity = _identity_of(me, before)
    try:
        return DurableStorage(directory, nobody)
    except Damaged:
        directory.identity = before
        return DurableStorage(directory, nobody)


def _identity_of(me: Member, before: Identity) -> Identity:
    return attrs.evolve(before, cluster=cluster_id(Configuration(frozenset((me,)))), disk=me.disk)


def _state_in(store: DurableStorage) -> ClusterFSM:
    """Return the managers' state as of the last entry in the log."""
    machine = ClusterFSM()
    machine.restore(store.sessions(), store.applied_index)
    while machine.last_applied < store.last_index:
        for entry in store.entries(machine.last_applied + 1, store.last_index, READ_BYTES):
            if entry.kind in (EntryKind.OPERATION, EntryKind.LEVEL):
                machine.apply(entry.index, *decode(entry.payload))
            else:
                machine.skip(entry.index)
    return machine


def _separate(store: DurableStorage, me: Member, operation: Operation) -> None:
    """Make `me` the only member of a replica's group, in a term of its own, and add an operation to the log."""
    index, term = store.last_index, store.hard_state.term + 1
    configuration = Configuration(frozenset((me,))).encode()
    entries = (
        Entry(index + 1, term, EntryKind.CONFIGURATION, configuration),
        Entry(index + 2, term, EntryKind.OPERATION, encode(0, operation, LATEST)),
    )
    batch = Batch(HardState(term, me), entries)
    store.write(batch)
    store.written(batch)
    store.change_identity(_identity_of(me, store.identity))
