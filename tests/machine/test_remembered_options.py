"""The options that a machine's record carries over to later starts."""

from pathlib import Path

import attrs
import pytest

from madkv import cli
from madkv.machine.answers import Answer, Peer
from madkv.machine.command_line import request_of
from madkv.machine.data_directory import DataDirectory
from madkv.machine.decision import Local, Phase, Request, Secret, Source, decide, plan
from madkv.machine.options import StartOptions
from madkv.machine.startup import Startup
from madkv.storage.directory.machine_record import MachineRecord, TLSMode

OWN, LOOPBACK, FIRST, MOVED = ("kv1", 1), ("127.0.0.1", 1), ("kv0", 1), ("kv9", 1)
JOINED = MachineRecord(OWN, TLSMode.OFF, "ours", 1, peers={0: FIRST}, is_founder=False)


def begin(record: MachineRecord, request: Request, cluster: str = "ours", ca: bytes | None = None) -> MachineRecord:
    """Return the record with which a member's nodes start, if `cluster` responds at every address. Raises Rejected."""
    local = Local("data", Phase.MEMBER, record, authority=ca)
    planned = plan(request, local)
    startup = Startup(None, DataDirectory(Path("data")), None, token="")  # type: ignore[arg-type]
    startup._request, startup._local, startup._source = request, local, planned.source
    decision = decide(request, local, dict.fromkeys(planned.queried, Answer(Peer.NODE, cluster=cluster)))
    return MachineRecord.from_json(startup._record_after(decision).to_json())


def start(record: MachineRecord, request: Request, cluster: str = "ours", ca: bytes | None = None) -> MachineRecord:
    """Return a member's record once it serves. Raises Rejected."""
    return attrs.evolve(begin(record, request, cluster, ca), address=request.address, pending_address=None)


@pytest.mark.parametrize("moved", [Request(MOVED, MOVED), Request(OWN, OWN, listen=("0.0.0.0", 2))])
def test_a_new_address_is_pending_and_not_remembered_until_the_machine_has_served(moved: Request) -> None:
    record = begin(JOINED, moved)
    assert (record.as_started.address, record.as_started.listen) == (moved.address, moved.listen)
    assert (record.address, record.listen) == (OWN, None)
    assert begin(record, Request(OWN, OWN)) == begin(JOINED, Request(OWN, OWN))


def test_every_join_option_that_led_to_the_store_may_stay_on_the_command_line() -> None:
    record, requests = JOINED, [Request(OWN, OWN, join=(seed,)) for seed in (FIRST, MOVED)]
    for request in requests:
        record = start(record, request)
    for request in requests:
        assert start(record, request, "theirs") == record


@pytest.mark.parametrize("is_original_known", [True, False], ids=["recorded", "joined under 0.1.0"])
def test_the_original_invitation_may_stay_after_the_ca_was_replaced(is_original_known: bool) -> None:
    original, *later = (Request(OWN, OWN, join=(FIRST,), invitation=Secret("", ca, ca.encode())) for ca in "abc")
    record = start(JOINED, original) if is_original_known else attrs.evolve(JOINED, join=None)
    for request in later:
        record = start(record, request)
    for request in (original, *(later if is_original_known else ())):
        assert start(record, request, ca=b"c").tls is TLSMode.MANAGED


@pytest.mark.parametrize("first", [Request(OWN, OWN), Request(LOOPBACK, LOOPBACK, insecure=True)])
def test_insecure_outlasts_a_start_on_loopback_but_not_one_with_tls(first: Request) -> None:
    record = start(start(attrs.evolve(JOINED, address=first.address, peers={}), first), Request(LOOPBACK, LOOPBACK))
    assert plan(Request(OWN, OWN), Local("data", Phase.MEMBER, record)).source is Source.NONE
    assert not start(record, Request(OWN, OWN, secure=True)).is_insecure


def test_the_peers_option_keeps_the_listen_address_and_names_unless_the_machine_has_moved() -> None:
    record = attrs.evolve(JOINED, address=LOOPBACK, listen=("127.0.0.1", 2), names=("kv.example",))
    for peers, expected in (("127.0.0.1:1", (record.listen, record.names)), ("127.0.0.1:3", (None, ()))):
        request = request_of(StartOptions.of(cli._parser().parse_args(["start", "--peers", peers])), record)
        assert (request.listen, request.names) == expected
