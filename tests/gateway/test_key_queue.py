"""Which entries of a KeyQueue wait, and which share a group."""

import random

import attrs
from twisted.internet.defer import Deferred

from madkv.gateway.key_queue import KeyQueue
from tests import SEED


@attrs.define(eq=False)
class Entry:
    """Each letter of its name is a key."""

    name: str
    size: int = 1
    is_abandoned: bool = False

    @property
    def keys(self):
        return frozenset(letter.encode() for letter in self.name)


class Driver:
    """A queue whose running groups are named after their entries."""

    def __init__(self, *names, size_max=100):
        self.running = {}
        self.queue = KeyQueue(self._run, size_max)
        self.add(*names)

    def _run(self, entries):
        return self.running.setdefault(" ".join(sorted(entry.name for entry in entries)), Deferred())

    def add(self, *names):
        for name in names:
            self.queue.add(Entry(name))

    def finish(self, group):
        self.running.pop(group).callback(None)
        return set(self.running)


def test_entries_with_a_common_key_wait_and_then_share_a_group_while_others_run_at_once():
    driver = Driver("sa", "sb", "sc", "x")
    assert set(driver.running) == {"sa", "x"}
    assert driver.finish("sa") == {"sb sc", "x"}


def test_entries_that_waited_for_the_same_group_run_apart_unless_they_overlap():
    assert Driver("xy", "xa", "yb", "xc").finish("xy") == {"xa xc", "yb"}
    assert Driver("xy", "xa", "yb", "ab").finish("xy") == {"ab xa yb"}


def test_an_entry_with_two_busy_keys_is_not_overtaken_and_does_not_tie_them_for_ever():
    driver = Driver("x", "y", "xy")
    assert driver.finish("x") == {"y"}
    driver.add("xa")
    assert driver.finish("y") == {"xa xy"}
    driver.add("x", "y")
    assert driver.finish("xa xy") == {"x", "y"}


def test_a_group_is_limited_in_size_but_a_large_entry_still_runs():
    driver = Driver("s", "sa", "sb", "sc", size_max=2)
    driver.queue.add(Entry("sd", size=5))
    assert [driver.finish(group) for group in ("s", "sa sb", "sc", "sd")] == [{"sa sb"}, {"sc"}, {"sd"}, set()]


def test_an_abandoned_entry_does_not_run_and_frees_its_keys():
    driver = Driver("s")
    driver.queue.add(Entry("sa", is_abandoned=True))
    driver.add("a")
    assert driver.finish("s") == {"a"}


def test_every_entry_runs_once_and_running_groups_share_no_key():
    draw, running, finished = random.Random(SEED), {}, []

    def run(entries):
        keys = {key for entry in entries for key in entry.keys}
        assert all(keys.isdisjoint(entry.keys) for others in running.values() for entry in others)
        running[done := Deferred()] = entries
        return done

    queue = KeyQueue(run, 4)
    entries = [Entry("".join(draw.sample("abcdefghij", draw.randint(1, 3)))) for _ in range(300)]
    arriving = list(entries)
    while arriving or running:
        if arriving and (not running or draw.random() < 0.7):
            queue.add(arriving.pop())
        else:
            finished += running.pop(done := draw.choice(list(running)))
            done.callback(None)
    assert sorted(map(id, finished)) == sorted(map(id, entries))
