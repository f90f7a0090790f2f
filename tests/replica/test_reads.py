"""The order in which a busy leader serves released reads."""

from twisted.internet.task import Clock

from madkv.raft.core import ReleasedRead
from madkv.replica.reads import Read, Reads


class State:
    last_applied = 0
    visible = None

    def misplaced(self, key):
        return None


class Intact:
    may_be_stale = False


def serve(readers, slices):
    """Serve one read in each slice, and let its reader ask again. Return their order, and whether any was queued."""
    reads, order, was_queued = Reads(State(), Intact(), Clock(), 0.0), [], False

    def ask(reader):
        reads.released.append(ReleasedRead(index=0, request=Read(b"k", lambda _: order.append(reader), reader)))

    for reader in readers:
        ask(reader)
    for _ in range(slices):
        reads.answer_some()
        was_queued |= bool(reads.due)
        ask(order[-1])
    return "".join(order), was_queued


def test_readers_with_one_read_at_a_time_need_no_queue():
    assert serve("abc", 9) == ("abcabcabc", False)


def test_a_reader_with_many_reads_gets_no_more_turns():
    assert serve("aaaaaabc", 9) == ("abcabcabc", True)
