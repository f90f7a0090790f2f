"""A server's records of who calls it: counters by program, samples, and the holders of leases. Also sums by prefix."""

import json
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock

from madkv.errors import Busy, InvalidArgument
from madkv.limits import PROGRAM_LABELS_MAX, SAMPLED_NAMES_MAX, SAMPLES_MAX
from madkv.operate import usage
from madkv.server.activity import OTHERS, READ, Tally
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import Box, blob
from madkv.wire.keys import encode_keys
from madkv.wire.transactions import Change, ReadSet, encode_number, encode_range_delete, encode_transaction
from madkv.wire.two_phase import RESOLVE_ABORT, RESOLVE_COMMIT, TransactionId, encode_commit
from madkv.wire.usage import decode_usage, encode_usage, prefix_of
from madkv.wire.writes import ADD, COMMIT, DELETE, DELETE_RANGE, EXPIRE, PUT, RENEW, REVOKE, TRANSACT
from tests.server.guarded import OPERATOR, Program, bind, error_in, reads, serve, steps
from tools.fixtures.replicas import Alone


class Server:
    """A partition's only server, with an operator's connection."""

    def __init__(self) -> None:
        self.clock: Any = Clock()
        self.replica = Alone(self.clock, StateMachine).replica
        self.factory = serve(self.clock, self.replica)
        self.operator = Program(self.factory, OPERATOR)

    def program(self, name: str) -> Program:
        return Program(self.factory, name).open(name.encode().ljust(16))

    def begin_sample(self, key: bytes | None = None) -> None:
        self.operator.send(codec.SAMPLE, codec.fields(ms=500, key=key))

    def end_sample(self) -> Any:
        self.clock.advance(0.5)
        return json.loads(self.operator.answers()[0][b"sample"])

    def holder(self, key: bytes) -> Box:
        return self.operator.call(codec.HOLDER, codec.fields(key=key))


@pytest.fixture
def server() -> Server:
    return Server()


def test_a_sample_has_only_the_successful_calls_of_its_own_time(server: Server) -> None:
    web = server.program("web")
    web.write(PUT, b"before", b"v")
    server.operator.send(codec.SAMPLE, codec.fields(ms=500))
    web.get(b"hot")
    web.call(codec.READ, blob(b"keys", encode_keys([b"hot", b"\xff"])))
    web.write(TRANSACT, b"a", encode_transaction(ReadSet(), [Change(b"a", b"v"), Change(b"hot", b"v")]))
    assert isinstance(web.write(ADD, b"before", b"1 0"), InvalidArgument)
    server.clock.advance(0.5)
    web.get(b"after")
    sample = json.loads(server.operator.answers()[0][b"sample"])
    assert (sample["seconds"], sample["calls"]) == (0.5, [3, 1])
    assert sample["keys"] == [["hot", 2, 1], ["\xff", 1, 0], ["a", 0, 1]]
    assert [(name, *calls) for name, _, *calls in sample["programs"]] == [("web", 3, 1)]
    assert server.factory.calls_by_program()["web"] == (4, 2)
    assert not server.factory.activity.samples


@pytest.mark.parametrize(
    ("kind", "key", "value"),
    [
        (TRANSACT, b"k", encode_transaction(reads(b"taken"), [Change(b"k", b"v")])),
        (TRANSACT, b"k", bind(b"k", 99)),
        (TRANSACT, b"k", encode_transaction(reads(b"k"), [])),
        (COMMIT, b"k", encode_commit([1], reads(b"taken"), [Change(b"k", b"v")])),
        (DELETE, b"k", b""),
        (DELETE_RANGE, b"k", encode_range_delete(b"l", 10)),
        (EXPIRE, b"k", encode_number(1000)),
        (RENEW, b"k", encode_number(99)),
        (REVOKE, b"k", encode_number(99)),
    ],
    ids=["conflict", "lost lease", "read-only", "commit", "delete", "range", "expire", "renew", "revoke"],
)
def test_a_sample_omits_a_write_without_effect(server: Server, kind: int, key: bytes, value: bytes) -> None:
    web = server.program("web")
    web.write(PUT, b"taken", b"v")
    server.begin_sample()
    assert not isinstance(web.write(kind, key, value), Exception)
    web.write(PUT, b"new", b"v")
    sample = server.end_sample()
    assert (sample["calls"], sample["keys"]) == ([0, 1], [["new", 0, 1]])


def test_a_lease_is_a_write_of_its_program_but_of_no_key(server: Server) -> None:
    web = server.program("web")
    server.begin_sample()
    lease = encode_number(web.grant(b"lock"))
    assert web.write(RENEW, b"lock", lease) and web.write(REVOKE, b"lock", lease)
    sample = server.end_sample()
    assert (sample["calls"], sample["keys"]) == ([0, 3], [])


def test_a_participant_counts_a_transaction_only_when_it_commits(server: Server) -> None:
    web, recovery = server.program("web"), server.program("recovery")
    committed, aborted, undecided = (TransactionId(7, 1, sequence) for sequence in (1, 2, 3))
    server.begin_sample()
    for key, transaction in (b"committed", committed), (b"aborted", aborted), (b"undecided", undecided):
        web.prepare(key, transaction)
    for action, transaction in (RESOLVE_COMMIT, committed), (RESOLVE_COMMIT, committed), (RESOLVE_ABORT, aborted):
        assert error_in(recovery.call(codec.SETTLE, steps(action, transaction))) is None
    (running,) = server.factory.activity.samples
    sample = server.end_sample()
    assert sample["keys"] == [["committed", 0, 1]]
    assert [(name, *calls) for name, _, *calls in sample["programs"]] == [("web", 0, 1)]
    assert list(running.prepared) == [undecided]


def test_a_sample_of_one_key_has_only_its_callers_with_their_addresses(server: Server) -> None:
    web, batch, other = map(server.program, ("web", "batch", "other"))
    server.begin_sample(b"\xff")
    web.get(b"\xff")
    web.call(codec.READ, blob(b"keys", encode_keys([b"a", b"\xff"])))
    batch.write(TRANSACT, b"a", encode_transaction(ReadSet(), [Change(b"a", b"v"), Change(b"\xff", b"v")]))
    other.write(PUT, b"a", b"v")
    sample = server.end_sample()
    assert sample["programs"] == [["web", web.protocol.peer, 2, 0], ["batch", batch.protocol.peer, 0, 1]]
    assert (sample["key"], sample["calls"]) == ("\xff", [2, 1])
    assert isinstance(error_in(server.operator.call(codec.SAMPLE, codec.fields(ms=1, key=b""))), InvalidArgument)


def test_samples_are_limited_and_end_with_their_connection(server: Server) -> None:
    timers = len(server.clock.getDelayedCalls())
    for _ in range(SAMPLES_MAX):
        server.operator.send(codec.SAMPLE, codec.fields(ms=60_000))
    assert isinstance(error_in(server.operator.call(codec.SAMPLE, codec.fields(ms=1))), Busy)
    assert isinstance(error_in(server.operator.call(codec.SAMPLE, codec.fields(ms=60_001))), InvalidArgument)
    server.operator.protocol.connectionLost()
    assert not server.factory.activity.samples and len(server.clock.getDelayedCalls()) <= timers


def test_a_tally_finds_a_late_hot_key_among_many_rare_ones() -> None:
    tally = Tally[int]()
    for number in range(1, 6 * SAMPLED_NAMES_MAX):
        tally.add(0 if number % 100 == 0 and number > 2 * SAMPLED_NAMES_MAX else number, READ)
    assert tally.busiest(1) == [(0, [164, 0])]
    assert len(tally.busiest(10**6)) <= SAMPLED_NAMES_MAX


def test_the_number_of_program_labels_is_bounded(server: Server) -> None:
    programs = [Program(server.factory, f"p{number}") for number in range(PROGRAM_LABELS_MAX + 9)]
    for program in programs:
        program.get(b"k")
    calls = server.factory.calls_by_program()
    assert len(calls) == PROGRAM_LABELS_MAX + 1 and calls[OTHERS] == (10, 0)
    programs[3].protocol.connectionLost()
    Program(server.factory, "new").get(b"k")
    assert server.factory.calls_by_program().keys() ^ calls.keys() == {"p3", "new"}


def test_the_holder_is_who_last_renewed_the_lease_in_this_term(server: Server) -> None:
    web, other = server.program("web"), server.program("other")
    lease = web.grant(b"lock")
    web.write(TRANSACT, b"lock", bind(b"lock", lease))
    server.clock.pump([0.125] * 16)
    held = server.holder(b"lock")
    assert (held[b"program"], held[b"age_ms"], held[b"ttl_ms"]) == (b"web", b"2000", b"10000")
    assert 7900 < int(held[b"left_ms"]) < 8100
    assert other.write(RENEW, b"lock", encode_number(lease)) is True
    assert server.holder(b"lock")[b"program"] == b"other"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server.replica.core, "term", server.replica.core.term + 2)
        assert server.factory.activity.last_renewal(lease) is None
    web.write(REVOKE, b"lock", encode_number(lease))
    assert b"lease" not in server.holder(b"lock")


def test_the_holder_of_a_lock_comes_with_its_value(server: Server) -> None:
    web = server.program("web")
    web.write(TRANSACT, b"k", encode_transaction(ReadSet(), [Change(b"k", b"pod", web.grant(b"k"), is_stamped=True)]))
    assert server.holder(b"k")[b"value"] == web.get(b"k")


def test_the_renewals_of_released_leases_are_forgotten(server: Server) -> None:
    web = server.program("web")
    kept = web.grant(b"kept")
    for _ in range(50):
        web.write(REVOKE, b"lock", encode_number(web.grant(b"lock")))
    remembered = [lease for lease in range(100) if server.factory.activity.last_renewal(lease)]
    assert kept in remembered and len(remembered) < 10


@pytest.mark.parametrize(
    ("key", "skipped", "depth", "prefix"),
    [
        (b"a/b/c", 0, 1, b"a/"),
        (b"a/b/c", 0, 5, b"a/b/"),
        (b"a/b/c", 2, 1, b"a/b/"),
        (b"ab", 1, 1, b"a"),
        (b"a", 0, 1, b""),
    ],
)
def test_a_prefix_ends_with_a_separator(key: bytes, skipped: int, depth: int, prefix: bytes) -> None:
    assert prefix_of(key, skipped, b"/", depth) == prefix


@pytest.mark.gate
@given(st.dictionaries(st.text("ab/", min_size=1, max_size=6).map(str.encode), st.integers(0, 50), min_size=8))
def test_the_largest_prefixes_are_exact_although_small_ones_are_dropped(sizes: dict[bytes, int]) -> None:
    pairs, sums, expected = [(key, bytes(sizes[key])) for key in sorted(sizes)], usage.Sums(2), Counter[bytes]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(usage, "SURPLUS_PREFIXES", 0)
        for key, value in pairs:
            expected[prefix_of(key, 0, b"/", 2)] += len(key) + len(value)
            sums.add(decode_usage(encode_usage([(key, value)], 0, b"/", 2)), key + b"\0")
    assert [size for _, (_, size) in sums.largest()] == [size for _, size in expected.most_common(2)]
    assert (sums.pairs, sums.size_bytes) == (len(pairs), expected.total())
