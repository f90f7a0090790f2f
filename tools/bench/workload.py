"""YCSB's CoreWorkload as line interface calls, configured by YCSB property files.

A `CoreWorkload` holds the state shared by a benchmark's clients: properties, key names, the insert counter and the
records known to be stored. `load` yields the load phase's inserts and `calls` one client's run phase. Both generate
calls lazily, based on the inserts acknowledged so far. The driver reports each completed insert to `acknowledged`, and
validates responses with `check_reply`.

Operations map to calls as in the common YCSB bindings: READ is GET, INSERT is a PUT of a whole record, UPDATE is a SWAP
of the one field written, and a read-modify-write is a READ followed by an UPDATE. SCAN takes an end key rather than a
count, so it ends at the last requested record among those known to be stored. A record is the concatenation of its
fields: `field0=...field1=...`.
"""

from argparse import ArgumentTypeError
from collections.abc import Callable, Iterator, Mapping
from importlib import resources
from io import BytesIO
from itertools import accumulate, pairwise, repeat
from pathlib import Path
from random import Random
from typing import NamedTuple

import attrs
from sortedcontainers import SortedList

from tools.bench.generators import AcknowledgedCounter, ScrambledZipfian, SkewedLatest, fnv_hash_64, length, uniform
from tools.common.options import whole

VALUE_TEXT_BYTES = 1 << 20
"""Field values are slices, at random offsets, of one random string of this length plus one field."""
VALUE_CHARACTERS = bytes(range(ord("!"), 0x7F + 1))
"""Printable ASCII from `!` to `~`, plus DEL: YCSB's value alphabet without the space."""

DEFAULTS = {
    "table": "usertable",
    "recordcount": "1000",
    "operationcount": "1000",
    "fieldcount": "10",
    "fieldlength": "100",
    "fieldlengthdistribution": "constant",
    "fieldnameprefix": "field",
    "readallfields": "true",
    "writeallfields": "false",
    "readproportion": "0.95",
    "updateproportion": "0.05",
    "insertproportion": "0",
    "scanproportion": "0",
    "readmodifywriteproportion": "0",
    "requestdistribution": "uniform",
    "minscanlength": "1",
    "maxscanlength": "1000",
    "scanlengthdistribution": "uniform",
    "insertorder": "hashed",
    "zeropadding": "1",
}
"""Supported properties, with the defaults from CoreWorkload's documentation."""


class WorkloadError(ValueError):
    """A workload cannot be run: its file is missing or a property is invalid."""


class Call(NamedTuple):
    """A line interface call, with the data needed to validate its response."""

    kind: str
    """INSERT, READ, UPDATE or SCAN."""
    line: bytes
    key: bytes
    """The key, or the start key of a SCAN."""
    stored: bool
    """Whether the key was known to be stored when the call was made."""
    number: int
    """An INSERT's record number; otherwise -1."""
    records: list[bytes]
    """Keys in a SCAN's range when the call was generated; more may have been added since."""


@attrs.define
class Tally:
    """What the calls show of the values' sizes, and of records that the benchmark did not know of."""

    value_sizes: set[int] = attrs.Factory(set)
    """The sizes in bytes of all values that were read or written."""
    overwritten: int = 0
    """Inserts that found their key."""
    pairs_wanted: int = 0
    pairs_extra: int = 0
    """A scan names its last key, so it also returns any unknown records in its range."""


def read_properties(text: str) -> dict[str, str]:
    """Parse a Java property file: one `name=value` or `name: value` per line, with `#` or `!` comments."""
    properties = {}
    for line in text.splitlines():
        line = line.strip()
        if not line or line[0] in "#!":
            continue
        separator = min((at for at in (line.find("="), line.find(":")) if at >= 0), default=-1)
        if separator < 1:
            raise WorkloadError(f"not a property: {line!r} (expected name=value)")
        properties[line[:separator].strip()] = line[separator + 1 :].strip()
    return properties


def workload_text(name: str) -> str:
    """Return the property file of a built-in workload, `a` to `f`, or the one at a path."""
    shipped = resources.files("tools.bench") / "workloads" / f"workload{name}"
    if len(name) == 1 and shipped.is_file():
        return shipped.read_text()
    if Path(name).is_file():
        text = Path(name).read_text(errors="replace")
        if not DEFAULTS.keys() & read_properties(text).keys():
            raise WorkloadError(f"{name} is not a YCSB property file: it sets no known property")
        return text
    raise WorkloadError(f"no workload {name!r}: give a letter from a to f, or the path of a YCSB property file")


class CoreWorkload:
    """Request generator for one benchmark, with one stream per client. The same seed yields the same streams."""

    def __init__(self, properties: Mapping[str, str], seed: int = 0, clients: int = 1) -> None:
        self._set = {**DEFAULTS, **properties}
        self._seed = seed
        self.record_count = self._number("recordcount", 1)
        self.operation_count = self._number("operationcount", 0)
        """Operations per client. A read-modify-write counts as one operation but makes two calls."""
        self._field_count = self._number("fieldcount", 1)
        self._field_length = self._number("fieldlength", 1)
        self._write_all_fields = self._flag("writeallfields")
        self._flag("readallfields")  # the line interface reads whole values in either case
        self._prefix = f"{self._set['table']}_user".encode()
        self._padding = self._number("zeropadding", 0)
        self._hashed = self._choice("insertorder", ("hashed", "ordered")) == "hashed"
        self._distribution = self._choice("requestdistribution", ("uniform", "zipfian", "latest"))
        self._scan_bounds = self._number("minscanlength", 1), self._number("maxscanlength", 1)
        if self._scan_bounds[0] > self._scan_bounds[1]:
            raise WorkloadError("minscanlength is greater than maxscanlength")
        for name in ("fieldlengthdistribution", "scanlengthdistribution"):
            self._choice(name, ("constant", "uniform", "zipfian"))
        self._proportions = {
            kind: self._proportion(f"{kind}proportion")
            for kind in ("read", "update", "insert", "scan", "readmodifywrite")
        }
        if not sum(self._proportions.values()):
            raise WorkloadError("all proportions are zero: there is nothing to do")
        self._insert_share = self._proportions["insert"] / sum(self._proportions.values())
        self._expected_inserts = int(self.operation_count * clients * self._insert_share * 2)
        """Zipfian requests also cover future inserts. The factor of two is YCSB's own margin."""

        names = [self._set["fieldnameprefix"].encode() + b"%d=" % field for field in range(self._field_count)]
        self._field_names = names
        table = bytes(VALUE_CHARACTERS[octet % len(VALUE_CHARACTERS)] for octet in range(256))
        self._text = Random(f"{seed}/values").randbytes(VALUE_TEXT_BYTES + self._field_length).translate(table)
        self._inserts = AcknowledgedCounter(self.record_count)
        self._keys: list[bytes] = []
        self._sorted: SortedList | None = SortedList() if self._proportions["scan"] else None

    def _number(self, name: str, least: int) -> int:
        try:
            number = whole(self._set[name])
        except ArgumentTypeError:
            raise WorkloadError(f"{name} is not a whole number: {self._set[name]!r}") from None
        if number < least:
            raise WorkloadError(f"{name} is {number}, less than {least}")
        return number

    def _flag(self, name: str) -> bool:
        return self._choice(name, ("true", "false")) == "true"

    def _choice(self, name: str, known: tuple[str, ...]) -> str:
        if self._set[name] not in known:
            raise WorkloadError(f"{name} is {self._set[name]!r}; expected one of: {', '.join(known)}")
        return self._set[name]

    def _proportion(self, name: str) -> float:
        try:
            proportion = float(self._set[name])
        except ValueError:
            proportion = -1
        if not 0 <= proportion < float("inf"):
            raise WorkloadError(f"{name} is not a proportion: {self._set[name]!r}")
        return proportion

    def key(self, number: int) -> bytes:
        """Return the key of record `number`."""
        keys = self._keys
        while number >= len(keys):
            name = fnv_hash_64(len(keys)) if self._hashed else len(keys)
            keys.append(self._prefix + str(name).zfill(self._padding).encode())
        return keys[number]

    def acknowledged(self, call: Call) -> None:
        """Record that the INSERT `call` has completed, so that later requests may rely on its record."""
        if self._sorted is not None:
            self._sorted.add(call.key)
        if call.number >= self.record_count:
            self._inserts.acknowledge(call.number)

    def skip_load(self) -> None:
        """Treat the load phase's records as already stored by an equivalent workload."""
        self.key(self.record_count - 1)  # Precompute the keys outside the measurement.
        if self._sorted is not None:
            self._sorted.update(map(self.key, range(self.record_count)))

    @property
    def stored(self) -> int:
        """Number of contiguous records known to be stored, starting at record 0."""
        return self._inserts.last + 1

    def load(self) -> Iterator[Call]:
        """Yield the inserts of the load phase, which all clients share."""
        record = self._record_maker(Random(f"{self._seed}/load"))
        for number in range(self.record_count):
            key = self.key(number)
            yield Call("INSERT", b"PUT %b %b" % (key, record()), key, False, number, [])

    def calls(self, client: int) -> Iterator[Call]:
        """Yield one client's calls for the run phase, which must not start before the load phase has finished."""
        random = Random(f"{self._seed}/run/{client}")
        record = self._record_maker(random)
        change = record if self._write_all_fields else self._field_maker(random)
        choose = self._chooser(random)
        bounds = self._scan_bounds
        scan_length = length(random, self._set["scanlengthdistribution"], *bounds)
        shares = list(accumulate(self._proportions.values()))
        read, update, insert, scan, total = shares
        draw = random.random
        for _ in range(self.operation_count):
            drawn = draw() * total
            if insert > drawn >= update:
                number = self._inserts()
                key = self.key(number)
                yield Call("INSERT", b"PUT %b %b" % (key, record()), key, False, number, [])
                continue
            key = self.key(choose())
            if drawn < read:
                yield Call("READ", b"GET " + key, key, True, -1, [])
            elif drawn < update:
                yield Call("UPDATE", b"SWAP %b %b" % (key, change()), key, True, -1, [])
            elif drawn < scan:
                assert self._sorted is not None
                yield scan_call(self._sorted, key, scan_length())
            else:
                yield Call("READ", b"GET " + key, key, True, -1, [])
                yield Call("UPDATE", b"SWAP %b %b" % (key, change()), key, True, -1, [])

    def _chooser(self, random: Random) -> Callable[[], int]:
        """Return a generator of record numbers that are known to be stored."""
        inserts = self._inserts
        if self._distribution == "latest":
            return SkewedLatest(random, inserts)
        if self._distribution == "uniform":
            return uniform(random, 0, self.record_count - 1)
        zipfian = ScrambledZipfian(random, self.record_count + self._expected_inserts + 1)

        def choose() -> int:
            number = zipfian()
            while number > inserts.last:
                number = zipfian()
            return number

        return choose

    def _field_maker(self, random: Random) -> Callable[[], bytes]:
        """Return a generator of single-field UPDATE values."""
        draw, text, names = random.random, self._text, self._field_names
        size = length(random, self._set["fieldlengthdistribution"], 1, self._field_length)

        def field() -> bytes:
            at = int(draw() * VALUE_TEXT_BYTES)
            return names[int(draw() * len(names))] + text[at : at + size()]

        return field

    def _record_maker(self, random: Random) -> Callable[[], bytes]:
        """Return a generator of whole-record INSERT values."""
        draw, text, names = random.random, self._text, self._field_names
        size = length(random, self._set["fieldlengthdistribution"], 1, self._field_length)

        def record() -> bytes:
            parts = []
            for name in names:
                at = int(draw() * VALUE_TEXT_BYTES)
                parts.append(name)
                parts.append(text[at : at + size()])
            return b"".join(parts)

        return record


def scan_call(stored: SortedList, start: bytes, count: int) -> Call:
    """Return a SCAN from `start` that covers the next `count` records in `stored`, or as many as remain."""
    first = stored.bisect_left(start)
    records: list[bytes] = stored[first : first + count]
    end = records[-1] if records else start
    return Call("SCAN", b"SCAN %b %b" % (start, end), start, start in records[:1], -1, records)


def check_reply(call: Call, reply: bytes, tally: Tally) -> str | None:
    """Return the reason why `reply` is not a valid response to `call`, or None if it is valid."""
    kind, key = call.kind, call.key
    if kind == "SCAN":
        tally.pairs_wanted += len(call.records)
        return _check_scan_reply(call, reply, tally)
    verb = call.line[: call.line.index(b" ") + 1]
    if not reply.startswith(verb + key + b" "):
        return "it does not echo the call"
    answer = reply[len(verb) + len(key) + 1 :]
    if kind != "READ":
        tally.value_sizes.add(len(call.line) - len(verb) - len(key) - 1)
    if kind == "INSERT":
        tally.overwritten += answer == b"found"
        return None if answer in (b"found", b"not_found") else "a PUT must return found or not_found"
    if not answer or b" " in answer or b"\n" in answer:
        return "it is not a single value"
    if call.stored and answer == b"null":
        return "the key was stored before, but the response is null"
    if call.stored:
        tally.value_sizes.add(len(answer))
    return None


def _is_exact_scan(call: Call, reply: bytes, tally: Tally) -> bool:
    """Fast path: check, without a loop in Python, whether the reply contains exactly the known records."""
    lines = BytesIO(reply).readlines()  # much faster than `split` for long lines
    if not call.records or len(lines) != len(call.records) + 2:
        return False
    heads, _, values = zip(*map(bytes.rpartition, lines[1:-1], repeat(b" ")), strict=True)
    tally.value_sizes.update(size - len(b"\n") for size in set(map(len, values)))
    return (
        (lines[0], lines[-1]) == (call.line + b" BEGIN\n", b"SCAN END")
        and b"\n".join(heads) == b"  " + b"\n  ".join(call.records)
        and b"\n" not in values
    )


def _check_scan_reply(call: Call, reply: bytes, tally: Tally) -> str | None:
    if _is_exact_scan(call, reply, tally):
        return None
    if b"\n" not in reply:
        return "it has only one line"
    first, *lines, last = reply.split(b"\n")
    if first != call.line + b" BEGIN" or last != b"SCAN END":
        return "it does not echo the call, or lacks SCAN END"
    keys = []
    for line in lines:
        space = line.find(b" ", 2)
        if not line.startswith(b"  ") or space < 3 or space + 1 == len(line) or line.find(b" ", space + 1) >= 0:
            return f"a line is not a pair: {line[:60]!r}"
        keys.append(line[2:space])
        tally.value_sizes.add(len(line) - space - 1)
    if keys == call.records:
        return None
    _, start, end = call.line.split(b" ")
    if any(one >= other for one, other in pairwise(keys)):
        return "its keys are not in order"
    if keys and not start <= keys[0] <= keys[-1] <= end:
        return "it contains a key outside the range"
    missing = set(call.records).difference(keys)
    if missing:
        return f"{len(missing)} of {len(call.records)} records known to be stored are missing, {min(missing)!r} first"
    tally.pairs_extra += len(keys) - len(call.records)
    return None
