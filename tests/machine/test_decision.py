"""The start-up decision, for every combination of directory state, options and peer responses.

Each table row has conditions and an expected outcome. The first matching row applies, and every row must match some
input. A condition lists the values that it accepts. A lower-case outcome is a substring of the expected error message.
"""

from collections.abc import Callable
from itertools import product
from typing import Any

import attrs
import pytest

from madkv.errors import Rejected
from madkv.machine.answers import Answer, Peer
from madkv.machine.decision import (
    LEADERLESS_SECONDS_MAX,
    Action,
    Decision,
    Local,
    Phase,
    Request,
    Secret,
    decide,
    plan,
)
from madkv.model.addresses import Address
from madkv.storage.directory.machine_record import MachineRecord, TLSMode
from madkv.tls import TLSFiles

Case = dict[str, str]
Table = list[tuple[Case, str]]

OWN, LOOPBACK, PEER, STRANGER, EARLIER = ("kv1", 1), ("127.0.0.1", 1), ("kv2", 1), ("kv9", 1), ("kv0", 1)
JOINED = MachineRecord(OWN, TLSMode.OFF, "ours", 1, 1, {0: PEER}, is_founder=False, join=(PEER,), invitations=("used",))
FOUNDER = attrs.evolve(JOINED, is_founder=True, join=(), invitations=())
DIRECTORIES = {
    "empty": Local("data"),
    "joining": Local("data", Phase.JOINING, JOINED, is_complete=False, may_be_admitted=True),
    "single": Local("data", Phase.MEMBER, attrs.evolve(FOUNDER, address=LOOPBACK, peers={})),
    "founder": Local("data", Phase.MEMBER, FOUNDER),
    "joined": Local("data", Phase.MEMBER, JOINED),
    "old": Local("data", Phase.MEMBER, attrs.evolve(JOINED, join=None, invitations=()), is_inferred=True),
    "forcing": Local("data", Phase.MEMBER, JOINED, is_going_alone=True),
}
"""The directory states.

`single` last served on loopback, `old` joined under version 0.1.0, and `forcing` was interrupted during --alone.
"""
MODES: dict[str, dict[str, object]] = {
    "plain": {},
    "new": {"new": True},
    "join": {"join": (PEER,)},
    "join-stranger": {"join": (STRANGER,)},
    "first-peer": {"peers": (OWN, PEER)},
    "later-peer": {"peers": (EARLIER, OWN)},
    "alone": {"alone": True},
}
OPTIONS: dict[str, dict[str, object]] = {
    "none": {},
    "insecure": {"insecure": True},
    "secure": {"secure": True},
    "files": {"files": TLSFiles("ca", "certificate", "key")},
    "invitation": {"invitation": Secret("", "unused", b"our CA")},
    "foreign-invitation": {"invitation": Secret("", "unused", b"another CA")},
    "used-invitation": {"invitation": Secret("", "used", b"a former CA")},
    "secret": {"shared_secret": Secret("", "", b"our CA")},
    "foreign-secret": {"shared_secret": Secret("", "", b"another CA")},
}
ANSWERS = {
    "silent": Answer(Peer.SILENT),
    "incompatible": Answer(Peer.INCOMPATIBLE, "another CA"),
    "empty": Answer(Peer.EMPTY),
    "other-list": Answer(Peer.EMPTY, peers=(STRANGER,)),
    "starting": Answer(Peer.NODE),
    "leaderless": Answer(Peer.NODE, cluster="ours"),
    "ours": Answer(Peer.NODE, cluster="ours", leader=PEER),
    "foreign": Answer(Peer.NODE, cluster="theirs", leader=PEER),
    "successor": Answer(Peer.NODE, cluster="theirs", former=("ours",), leader=PEER),
}
NEWCOMERS, MEMBERS = "empty joining", "joining single founder joined old forcing"
JOIN, PEERS = "join join-stranger", "first-peer later-peer"
INVITATIONS = "invitation foreign-invitation used-invitation"

PLANS: Table = [
    ({"directory": NEWCOMERS, "mode": "alone"}, "--alone needs an existing replica"),
    ({"directory": "single", "mode": "alone"}, "already the store's only machine"),
    ({"directory": "empty", "mode": "plain", "address": "exposed"}, "add --new"),
    ({"option": "files"}, "PROVIDED"),
    ({"option": "insecure"}, "NONE"),
    # The directory has a CA.
    ({"ca": "yes", "option": "used-invitation", "directory": "joining joined forcing"}, "EXISTING_CA"),
    ({"ca": "yes", "option": INVITATIONS, "directory": "old", "mode": "join"}, "EXISTING_CA"),
    ({"ca": "yes", "option": "foreign-invitation used-invitation foreign-secret"}, "Move data/tls away only if"),
    ({"ca": "yes", "option": "none", "had": "off", "directory": MEMBERS}, "last ran without TLS"),
    ({"ca": "yes", "option": "none", "had": "provided"}, "--tls-key are missing"),
    ({"ca": "yes"}, "EXISTING_CA"),
    # The directory has no CA.
    ({"option": INVITATIONS}, "INVITATION"),
    ({"option": "secret foreign-secret"}, "SHARED_SECRET"),
    ({"option": "secure", "directory": "joined old forcing", "mode": "join"}, "NEW_CA"),
    ({"option": "secure", "mode": f"{JOIN} {PEERS}"}, "--secure would create a CA"),
    ({"option": "secure", "directory": "joining"}, "--secure would create a CA"),
    ({"option": "secure"}, "NEW_CA"),
    # No TLS option was given.
    ({"had": "managed"}, "data/tls is missing"),
    ({"had": "provided"}, "--tls-key are missing"),
    ({"address": "loopback"}, "NONE"),
    ({"directory": "joining founder joined old forcing"}, "NONE"),
    ({"directory": "empty single", "mode": "plain new"}, "NEW_CA"),
    ({"directory": "single"}, "other machines can reach this address"),
    ({"mode": PEERS}, "other machines can reach this address"),
    ({"directory": "empty"}, "NONE"),
]

DECISIONS: Table = [
    ({"directory": "forcing"}, "FORCE_NEW_CLUSTER"),
    # A machine whose manager has a store
    ({"directory": "single", "mode": "plain new"}, "RESUME"),
    ({"directory": MEMBERS, "answer": "successor"}, "keep this directory, which may have writes"),
    ({"mode": "alone", "answer": "starting leaderless ours"}, "--alone refused"),
    ({"mode": "alone", "answer": "incompatible"}, "may be a running member with other TLS settings"),
    ({"directory": "single", "mode": PEERS, "answer": "silent incompatible"}, "WAIT"),
    ({"directory": "old", "option": "none", "answer": "incompatible"}, "the other machines of this store use TLS"),
    ({"mode": "alone"}, "FORCE_NEW_CLUSTER"),
    ({"directory": "joining joined old", "mode": "join", "option": "none insecure"}, "RESUME"),
    ({"directory": MEMBERS, "mode": JOIN, "answer": "foreign incompatible"}, "belongs to cluster ours"),
    ({"directory": MEMBERS, "option": "invitation", "answer": "silent empty other-list starting"}, "WAIT"),
    ({"directory": MEMBERS}, "RESUME"),
    # A machine without a store
    ({"mode": PEERS, "own": "silent ours"}, "WAIT"),
    ({"directory": "empty", "mode": "plain new", "expected": "yes"}, "cluster ours has a machine at this address"),
    ({"directory": "empty", "mode": "plain new"}, "BOOTSTRAP"),
    ({"answer": "ours foreign successor"}, "JOIN"),
    ({"directory": "empty", "mode": "first-peer", "answer": "empty", "expected": "yes"}, "mount it, or correct --dir."),
    ({"directory": "empty", "mode": "first-peer", "answer": "empty"}, "BOOTSTRAP"),
    ({"mode": f"plain new {JOIN}", "answer": "incompatible"}, "cannot join"),
    ({}, "WAIT"),
]


def inputs_of(case: Case) -> tuple[Request, Local]:
    address = OWN if case["address"] == "exposed" else LOOPBACK
    request = Request(address, OWN, **MODES[case["mode"]], **OPTIONS[case["option"]])  # type: ignore[arg-type]
    local = DIRECTORIES[case["directory"]]
    record = local.record and attrs.evolve(local.record, tls=TLSMode(case["had"]))
    return request, attrs.evolve(local, record=record, authority=b"our CA" if case["ca"] == "yes" else None)


def cases(**dimensions: object) -> list[Case]:
    """Return all possible combinations. An invitation requires --join, and an empty directory has no prior TLS mode."""
    values = [each.split() if isinstance(each, str) else each for each in dimensions.values()]
    every = (dict(zip(dimensions, each, strict=True)) for each in product(*values))  # type: ignore[call-overload]
    return [
        case
        for case in every
        if (case["mode"] in JOIN.split() or case["option"] not in INVITATIONS.split())
        and (case["directory"] != "empty" or case["had"] == "off")
    ]


def check(table: Table, every: list[Case], outcome_of: Callable[[Case], str]) -> None:
    rows = [({name: set(values.split()) for name, values in row.items()}, outcome) for row, outcome in table]
    unused = set(range(len(rows)))
    for case in every:
        number = next(at for at, (row, _) in enumerate(rows) if all(case[name] in row[name] for name in row))
        unused.discard(number)
        expected = rows[number][1]
        try:
            assert outcome_of(case) == expected, case
        except Rejected as refusal:
            assert not expected.isupper() and expected in str(refusal), case
    assert [table[number] for number in unused] == []


def test_every_kind_of_start_takes_its_certificates_from_the_expected_source() -> None:
    every = cases(
        directory=DIRECTORIES,
        had="off managed provided",
        ca="yes no",
        address="loopback exposed",
        mode=MODES,
        option=OPTIONS,
    )
    check(PLANS, every, lambda case: plan(*inputs_of(case)).source.name)


def test_every_kind_of_start_leads_to_the_expected_action() -> None:
    def action_of(case: Case) -> str:
        request, local = inputs_of(case)
        answer = attrs.evolve(ANSWERS[case["answer"]], peers=ANSWERS[case["answer"]].peers or request.peers)
        own = ANSWERS.get(case["own"], Answer(Peer.SELF))
        answers = dict.fromkeys(plan(request, local).queried, answer)
        if OWN in answers:
            answers[OWN] = own if local.phase is Phase.EMPTY else Answer(Peer.SILENT)
        return decide(request, local, answers, "ours" if case["expected"] == "yes" else "").action.name

    every = cases(
        directory=DIRECTORIES,
        had="off",
        ca="no",
        address="loopback",
        mode=MODES,
        option="none insecure invitation",
        answer=ANSWERS,
        own="self silent ours",
        expected="yes no",
    )
    planned = [case for case in every if case["mode"] != "alone" or case["directory"] not in f"{NEWCOMERS} single"]
    check(DECISIONS, planned, action_of)


@pytest.mark.parametrize("own", [EARLIER, OWN, PEER])
def test_only_the_first_peer_bootstraps_and_only_if_all_others_are_empty(own: Address) -> None:
    peers = EARLIER, OWN, PEER
    request, others = Request(own, own, peers=peers, insecure=True), [peer for peer in peers if peer != own]
    kinds = ANSWERS | {"empty": Answer(Peer.EMPTY, peers=peers)}
    for names in product(kinds, repeat=2):
        answers = {own: Answer(Peer.SELF)} | {peer: kinds[name] for peer, name in zip(others, names, strict=True)}
        action = decide(request, DIRECTORIES["empty"], answers).action
        clusters = {answer.cluster for answer in answers.values()} - {""}
        assert (action is Action.BOOTSTRAP) == (own == EARLIER and names == ("empty", "empty")), names
        assert (action is Action.JOIN) == (len(clusters) == 1 and any(each.leader for each in answers.values())), names


@pytest.mark.parametrize("option", ["none", "insecure", "secure", "files", "secret"])
@pytest.mark.parametrize("authority", [None, b"our CA"])
def test_new_waits_for_old_members_unless_its_ca_is_new(option: str, authority: bytes | None) -> None:
    request = Request(OWN, OWN, new=True, **OPTIONS[option])  # type: ignore[arg-type]
    is_ca_new = authority is None and option in ("none", "secure")
    assert plan(request, Local("data", authority=authority)).awaits_members is not is_ca_new


@pytest.mark.parametrize("local", [Local("data"), Local("data", Phase.JOINING, attrs.evolve(JOINED, address=LOOPBACK))])
def test_a_listen_address_does_not_expose_a_loopback_store(local: Local) -> None:
    request = Request(LOOPBACK, LOOPBACK, listen=("0.0.0.0", 1), join=(("127.0.0.1", 2),))
    with pytest.raises(Rejected, match="other machines can reach this address"):
        plan(request, local)
    assert plan(attrs.evolve(request, insecure=True), local).source.name == "NONE"


@pytest.mark.parametrize("moved", [Request(OWN, OWN), Request(LOOPBACK, LOOPBACK, listen=("0.0.0.0", 1))])
def test_a_member_of_a_loopback_store_creates_no_ca_of_its_own(moved: Request) -> None:
    local = Local("data", Phase.MEMBER, attrs.evolve(JOINED, address=LOOPBACK))
    with pytest.raises(Rejected, match="other machines can reach this address"):
        plan(moved, local)
    for option in ("secure", "alone"):
        assert plan(attrs.evolve(moved, **{option: True}), local).source.name == "NEW_CA"  # type: ignore[arg-type]


@pytest.mark.parametrize("known", [{}, {1: PEER}])
def test_a_founder_that_may_be_the_sole_voter_first_asks_its_peers(known: dict[int, Address]) -> None:
    request = Request(OWN, OWN, peers=(OWN, PEER, STRANGER), insecure=True)

    def action_of(answer: Answer, peers: dict[int, Address] = known) -> Action:
        local = Local("data", Phase.MEMBER, attrs.evolve(FOUNDER, peers=peers))
        return decide(request, local, {OWN: ANSWERS["silent"], PEER: ANSWERS["empty"], STRANGER: answer}).action

    assert action_of(ANSWERS["silent"]) is action_of(ANSWERS["incompatible"]) is Action.WAIT
    assert action_of(ANSWERS["silent"], {1: PEER, 2: STRANGER}) is Action.RESUME
    joining = Answer(Peer.SILENT, is_starting=True)
    for answer in (ANSWERS["empty"], joining, Answer(Peer.NODE, cluster="ours", machines=1 + len(known))):
        assert action_of(answer) is Action.RESUME
    with pytest.raises(Rejected, match=r"is an outdated copy: .* on its current directory or, if that is lost"):
        action_of(Answer(Peer.NODE, cluster="ours", machines=3))
    # The founder crashed while it recorded the third machine, whose admission the second one had already applied.
    assert action_of(Answer(Peer.NODE, cluster="ours", machines=3), {1: STRANGER}) is Action.RESUME


@pytest.mark.parametrize("answer", [Answer(Peer.SILENT, is_starting=True), Answer(Peer.EMPTY, peers=(PEER, STRANGER))])
def test_a_join_waits_for_a_starting_founder_as_long_as_for_an_election(answer: Answer) -> None:
    decision = decide(Request(OWN, OWN, join=(PEER,), insecure=True), DIRECTORIES["empty"], {PEER: answer})
    assert decision == Decision(Action.WAIT, "kv2:1 is still starting", LEADERLESS_SECONDS_MAX)


def test_a_half_joined_machine_checks_the_number_of_partitions() -> None:
    with pytest.raises(Rejected, match="was created without --partitions"):
        plan(Request(OWN, OWN, partitions=3), DIRECTORIES["joining"])


def test_a_half_joined_machine_that_is_shut_out_resumes_so_that_it_can_learn_why() -> None:
    """With TLS, a removed machine finds its peers incompatible. Its server then gets Removed from the managers."""
    local = attrs.evolve(DIRECTORIES["joining"], record=attrs.evolve(JOINED, tls=TLSMode.MANAGED), authority=b"our CA")
    for request in (Request(OWN, OWN), Request(OWN, OWN, join=(PEER,), invitation=Secret("", "used", b"our CA"))):
        assert decide(request, local, {PEER: ANSWERS["incompatible"]}).action is Action.RESUME


def test_a_half_joined_machine_of_a_loopback_store_does_not_move_to_a_reachable_address_without_tls() -> None:
    local = Local("data", Phase.JOINING, attrs.evolve(JOINED, address=LOOPBACK))
    with pytest.raises(Rejected, match="other machines can reach this address"):
        plan(Request(OWN, OWN), local)


def test_a_join_that_the_release_began_needs_its_command_again() -> None:
    record = attrs.evolve(JOINED, address=LOOPBACK, join=None, invitations=())
    local = Local("data", Phase.JOINING, record, is_inferred=True, lacks_address=True)
    with pytest.raises(Rejected, match=r"repeat its --join$"):
        plan(Request(LOOPBACK, LOOPBACK, new=True), local)
    for request in (Request(OWN, OWN, join=(PEER,), insecure=True), Request(LOOPBACK, LOOPBACK, join=(PEER,))):
        assert decide(request, local, {PEER: ANSWERS["silent"]}).action is Action.RESUME
    with pytest.raises(Rejected, match="or --join one of its own machines"):
        decide(Request(OWN, OWN, join=(STRANGER,)), local, {STRANGER: ANSWERS["foreign"], PEER: ANSWERS["silent"]})


def test_a_half_joined_machine_says_how_to_join_the_store_that_replaced_its_own() -> None:
    decision = decide(Request(OWN, OWN, join=(PEER,)), DIRECTORIES["joining"], {PEER: ANSWERS["foreign"]})
    assert decision.action is Action.RESUME and "never finished joining cluster ours; an empty --dir" in decision.why


@pytest.mark.parametrize("others", [(PEER, STRANGER), (STRANGER, PEER)])
@pytest.mark.parametrize("directory", ["empty", "single"])
def test_a_waiting_machine_names_a_peer_that_refuses_it_rather_than_a_silent_one(
    directory: str, others: tuple[Address, Address]
) -> None:
    answers = {OWN: Answer(Peer.SELF), PEER: ANSWERS["incompatible"], STRANGER: ANSWERS["silent"]}
    request = Request(OWN, OWN, peers=(OWN, *others), insecure=True)
    why = decide(request, DIRECTORIES[directory], answers, "").why
    assert why.startswith("kv2:1 is unreachable") and "another CA" in why


LAGGING = {"level": 8, "may_be_too_old": True}
BELOW_FLOOR = LAGGING | {"is_too_old": True}


@pytest.mark.parametrize(
    ("directory", "is_old", "answer", "facts", "other_level", "is_refused"),
    [
        ("joined", True, "ours", BELOW_FLOOR, 8, True),
        ("joined", True, "leaderless", LAGGING, 8, True),
        ("joined", True, "ours", LAGGING, 9, False),
        ("joined", True, "ours", {"level": 1}, 8, False),  # a peer of this version
        ("joined", True, "foreign", BELOW_FLOOR, 8, False),
        ("joined", False, "ours", BELOW_FLOOR, 8, False),  # The way back is closed, so the peer must be upgraded.
        ("empty", False, "ours", BELOW_FLOOR, 8, True),
        ("empty", False, "ours", LAGGING, 8, False),
    ],
)
def test_a_machine_does_not_start_beside_an_older_version_below_the_floor(
    directory: str, is_old: bool, answer: str, facts: dict[str, Any], other_level: int, is_refused: bool
) -> None:
    local = attrs.evolve(DIRECTORIES[directory], is_old=is_old)
    answers = {
        PEER: attrs.evolve(ANSWERS[answer], **facts),
        ("kv3", 1): attrs.evolve(ANSWERS["ours"], level=other_level),
    }
    refusal = ""
    try:
        decide(Request(OWN, OWN, "kv1", join=(PEER,)), local, answers)
    except Rejected as error:
        refusal = str(error)
    assert refusal.startswith("kv2:1 runs MadKV 0.13.0 or older at a format level below 9") == is_refused
