"""The project 1 testcases. Each is a function that takes a scene and a fresh key prefix.

In testcases 1 and 2, a single client exercises every operation and every kind of response. In 3, several clients use
disjoint keys. In 4 and 5, they share keys, and each must see the others' acknowledged writes.
"""

import random
from collections.abc import Callable

import attrs

from madkv.limits import VALUE_BYTES_MAX
from tools.course.scene import ANYTHING, NAMES, Scene
from tools.linearizability.history import Result
from tools.linearizability.lines import Call

EVERY_BYTE = bytes(range(0x21, 0x80))
"""Every ASCII character allowed in a line-interface token: `!` to `~`, and DEL."""
ROUNDS = 20
SWAPS_PER_CLIENT = 25


def put(key: bytes, value: bytes) -> Call:
    """Build a PUT call."""
    return Call("PUT", key, value)


def swap(key: bytes, value: bytes) -> Call:
    """Build a SWAP call."""
    return Call("SWAP", key, value)


def get(key: bytes) -> Call:
    """Build a GET call."""
    return Call("GET", key)


def delete(key: bytes) -> Call:
    """Build a DELETE call."""
    return Call("DELETE", key)


def scan(start: bytes, end: bytes) -> Call:
    """Build a SCAN call; both bounds are inclusive."""
    return Call("SCAN", start, end)


def every_operation(scene: Scene, prefix: bytes) -> None:
    """One client uses every operation, with existing and with missing keys"""
    one, two = prefix + b"one", prefix + b"two"
    scene.tell("The keys are fresh, so there is nothing to get, delete or scan.")
    scene.ask("A", get(one), None)
    scene.ask("A", delete(one), False)
    scene.ask("A", scan(one, two), ())
    scene.tell("A Put creates a key, a second one overwrites it and reports found; a Get sees the latest value.")
    scene.ask("A", put(one, b"first"), False)
    scene.ask("A", get(one), b"first")
    scene.ask("A", put(one, b"second"), True)
    scene.ask("A", get(one), b"second")
    scene.tell("A Swap returns the old value, or null for a new key.")
    scene.ask("A", swap(one, b"third"), b"second")
    scene.ask("A", swap(two, b"other"), None)
    scene.ask("A", get(two), b"other")
    scene.tell("A Scan returns both pairs in key order.")
    scene.ask("A", scan(one, two), ((one, b"third"), (two, b"other")))
    scene.tell("A Delete removes one of them; a second Delete finds nothing.")
    scene.ask("A", delete(one), True)
    scene.ask("A", delete(one), False)
    scene.ask("A", get(one), None)
    scene.ask("A", scan(one, two), ((two, b"other"),))
    scene.tell("A deleted key can be created again, and behaves like a new key.")
    scene.ask("A", put(one, b"again"), False)
    scene.ask("A", get(one), b"again")
    scene.ask("A", delete(one), True)
    scene.ask("A", delete(two), True)
    scene.ask("A", scan(one, two), ())


def ranges_and_sizes(scene: Scene, prefix: bytes) -> None:
    """One client uses Scans with various bounds, overwrites, a chain of Swaps, large values and all printable bytes"""
    keys = [prefix + end for end in (b"0", b"09", b"1", b"9", b"A", b"Z", b"Za", b"a", b"b", b"z")]
    scene.tell("Ten keys, put in no particular order.")
    for key in random.Random(1).sample(keys, len(keys)):
        scene.ask("A", put(key, b"at" + key[len(prefix) :]), False)
    pairs = tuple((key, b"at" + key[len(prefix) :]) for key in keys)
    scene.tell("Scans return keys in byte order (digits, upper case, lower case); both bounds are inclusive.")
    scene.ask("A", scan(keys[0], keys[-1]), pairs)
    scene.ask("A", scan(keys[2], keys[5]), pairs[2:6])
    scene.ask("A", scan(keys[3], keys[3]), pairs[3:4])
    scene.tell("Bounds need not be existing keys. A range may be empty, and a reversed range always is.")
    scene.ask("A", scan(prefix + b"2", prefix + b"M"), pairs[3:5])
    scene.ask("A", scan(prefix + b"2", prefix + b"8"), ())
    scene.ask("A", scan(keys[5], keys[2]), ())
    scene.tell("The next Scan reflects overwrites and deletes.")
    scene.ask("A", put(keys[4], b"new"), True)
    scene.ask("A", delete(keys[5]), True)
    scene.ask("A", scan(keys[3], keys[6]), (pairs[3], (keys[4], b"new"), pairs[6]))
    scene.tell("In a chain of Swaps each returns the value that the previous one wrote.")
    before: bytes | None = None
    for number in range(8):
        scene.ask("A", swap(prefix + b"chain", b"link%d" % number), before)
        before = b"link%d" % number
    scene.ask("A", get(prefix + b"chain"), before)
    scene.tell(f"Values of many sizes, up to the limit of {VALUE_BYTES_MAX:,} bytes, are returned intact.")
    before = None
    for size in (1, 110, 1_080, 65_535, 65_536, VALUE_BYTES_MAX):
        value = (EVERY_BYTE * (size // len(EVERY_BYTE) + 1))[:size]
        scene.ask("A", swap(prefix + b"size", value), before)
        scene.ask("A", get(prefix + b"size"), value)
        before = value
    scene.tell("Keys and values may hold every byte from ! to DEL.")
    odd = prefix + EVERY_BYTE
    scene.ask("A", put(odd, EVERY_BYTE[::-1]), False)
    scene.ask("A", get(odd), EVERY_BYTE[::-1])
    scene.ask("A", scan(odd, odd), ((odd, EVERY_BYTE[::-1]),))
    scene.ask("A", delete(odd), True)


def separate_keys(scene: Scene, prefix: bytes) -> None:
    """Three clients work concurrently on disjoint keys"""
    names = NAMES[:3]
    key_of = {name: prefix + name.encode() for name in names}
    scene.tell("Each client puts its key, all three concurrently, and reads it back.")
    scene.ask_together({name: (put(key_of[name], b"from" + name.encode()), False) for name in names})
    scene.ask_together({name: (get(key_of[name]), b"from" + name.encode()) for name in names})
    scene.tell(f"In {ROUNDS} rounds each overwrites, swaps and reads its key; the other clients never interfere.")
    for number in range(ROUNDS):
        written, swapped = b"put%d" % number, b"swapped%d" % number
        verbose = number in (0, ROUNDS - 1)
        scene.ask_together({name: (put(key_of[name], written + name.encode()), True) for name in names}, verbose)
        scene.ask_together(
            {name: (swap(key_of[name], swapped + name.encode()), written + name.encode()) for name in names}, verbose
        )
        scene.ask_together({name: (get(key_of[name]), swapped + name.encode()) for name in names}, verbose)
    last = b"swapped%d" % (ROUNDS - 1)
    scene.tell("Each scans its own key.")
    scene.ask_together(
        {name: (scan(key_of[name], key_of[name]), ((key_of[name], last + name.encode()),)) for name in names}
    )
    scene.tell("One client deletes its key; the other keys remain.")
    scene.ask("A", delete(key_of["A"]), True)
    scene.ask_together({name: (get(key_of[name]), None if name == "A" else last + name.encode()) for name in names})


def hand_over(scene: Scene, prefix: bytes) -> None:
    """Three clients take turns with the same keys: each sees the acknowledged writes of the others"""
    key, other = prefix + b"ball", prefix + b"basket"
    scene.tell("A puts a value; once it is acknowledged, B and C see it.")
    scene.ask("A", put(key, b"fromA"), False)
    scene.ask("B", get(key), b"fromA")
    scene.ask("C", get(key), b"fromA")
    scene.tell("B swaps out A's value; C overwrites the key and gets found; A sees C's value.")
    scene.ask("B", swap(key, b"fromB"), b"fromA")
    scene.ask("C", get(key), b"fromB")
    scene.ask("C", put(key, b"fromC"), True)
    scene.ask("A", get(key), b"fromC")
    scene.tell("C adds a second key; A's Scan returns both.")
    scene.ask("C", put(other, b"also"), False)
    scene.ask("A", scan(key, other), ((key, b"fromC"), (other, b"also")))
    scene.tell("A deletes the first; B cannot delete it again, C does not see it, and B recreates it.")
    scene.ask("A", delete(key), True)
    scene.ask("B", delete(key), False)
    scene.ask("C", scan(key, other), ((other, b"also"),))
    scene.ask("B", put(key, b"anew"), False)
    scene.ask("C", swap(key, b"last"), b"anew")
    scene.tell(f"{ROUNDS} more rounds, not shown: each client writes, and the next one reads.")
    before: Result = b"last"
    for number in range(ROUNDS * 3):
        writer, reader = NAMES[number % 3], NAMES[(number + 1) % 3]
        value = b"turn%d" % number
        scene.ask_together({writer: (swap(key, value), before)}, verbose=False)
        scene.ask_together({reader: (get(key), value)}, verbose=False)
        before = value
    scene.ask_together({name: (get(key), before) for name in NAMES[:3]})


def swap_chain(scene: Scene, prefix: bytes) -> None:
    """Four clients swap the same key concurrently: every value is returned exactly once"""
    names = NAMES[:4]
    key = prefix + b"baton"
    scene.tell("A puts the first value.")
    scene.ask("A", put(key, b"start"), False)
    scene.tell(f"All four swap concurrently, {SWAPS_PER_CLIENT} times each, always with a unique value.")
    next_of: dict[Result, bytes] = {}
    times_returned: dict[Result, int] = {}
    for number in range(SWAPS_PER_CLIENT):
        values = {name: b"%b%d" % (name.encode(), number) for name in names}
        asked = {name: swap(key, value) for name, value in values.items()}
        olds = scene.ask_together({name: (call, ANYTHING) for name, call in asked.items()}, verbose=number < 2)
        for name, old in olds.items():
            times_returned[old] = times_returned.get(old, 0) + 1
            next_of[old] = values[name]
    scene.tell("All four read the final value.")
    ends = scene.ask_together({name: (get(key), ANYTHING) for name in names})
    scene.expect(len(set(ends.values())) == 1, "all see the same final value")
    scene.expect(set(times_returned.values()) == {1}, "no value was returned twice")
    chain: list[Result] = [b"start"]
    while chain[-1] in next_of and len(chain) <= len(next_of):
        chain.append(next_of[chain[-1]])
    total = SWAPS_PER_CLIENT * len(names)
    scene.expect(len(chain) == total + 1, f"the values form one chain from the first through all {total} swapped in")
    scene.expect(chain[-1] == ends["A"], "the chain ends in the final value")
    for name in names:
        mine = [value for value in chain if isinstance(value, bytes) and value.startswith(name.encode())]
        in_order = mine == [b"%b%d" % (name.encode(), number) for number in range(SWAPS_PER_CLIENT)]
        scene.expect(in_order, f"{name}'s values appear in the chain in the order that {name} wrote them")


@attrs.frozen
class Testcase:
    """A testcase and the number of clients it needs."""

    __test__ = False

    act: Callable[[Scene, bytes], None]
    clients: int

    @property
    def title(self) -> str:
        """A one-line description."""
        assert self.act.__doc__
        return self.act.__doc__


PROJECT_1 = {
    1: Testcase(every_operation, 1),
    2: Testcase(ranges_and_sizes, 1),
    3: Testcase(separate_keys, 3),
    4: Testcase(hand_over, 3),
    5: Testcase(swap_chain, 4),
}
