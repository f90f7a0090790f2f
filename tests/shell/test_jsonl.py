"""The file format of `madkv export` and `madkv import`."""

import gzip
import json
import random
from itertools import chain, islice, repeat

import pytest

from madkv.limits import VALUE_BYTES_MAX
from madkv.operate.backups.backup_file import MAGIC
from madkv.shell import jsonl
from madkv.shell.jsonl import InvalidLine, Row, format_line, parse
from madkv.wire.ttls import LEASED

LINES = '{"key": "ä", "value": "x\\r\\n😀"}\n\n{"value_base64": "/wA=", "key": "b", "seconds": 1.1}\n'
GOOD = b'{"key": "a", "value": ""}\n'


def parsed(data: bytes) -> list[Row]:
    """Parse a file that arrives one byte at a time."""
    return list(parse(data[at : at + 1] for at in range(len(data))))


def test_any_bytes_survive_and_text_is_readable() -> None:
    rng = random.Random(1)
    pieces = [*(bytes([byte]) for byte in range(256)), *(each.encode() for each in "é\x85\u2028\ufeff😀" * 50)]
    rows = [
        Row(b"".join(rng.choices(pieces, k=2)), b"".join(rng.choices(pieces, k=line % 4)), ttl_ms, line)
        for line in range(1, 301)
        for ttl_ms in [rng.choice([0, 1, LEASED, rng.randrange(10**11)])]
    ]
    data = b"".join(format_line(*row[:3]) for row in rows)
    assert list(parse([data])) == rows
    assert len([json.loads(line) for line in data.decode().splitlines()]) == len(rows)
    assert format_line("é".encode(), b"\xff", 1500) == '{"key": "é", "value_base64": "/w==", "seconds": 1.5}\n'.encode()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_encodings_and_line_ends_do_not_matter(encoding: str) -> None:
    expected = [Row("ä".encode(), "x\r\n😀".encode(), 0, 1), Row(b"b", b"\xff\0", 1100, 3)]
    for end in ("\n", "\r\n", "\r"):
        for text in (LINES, LINES.rstrip(), "\ufeff" + LINES, LINES.replace("\n\n", "\n\ufeff\n")):
            assert parsed(text.replace("\n", end).encode(encoding)) == expected


def test_one_object_maps_keys_to_values() -> None:
    assert parsed(b'{\n "key": "1",\n "b":\n "2"\n}') == [Row(b"key", b"1", 0, 2), Row(b"b", b"2", 0, 3)]
    assert parsed(b'{"value": "1"}') == [Row(b"value", b"1", 0, 1)]
    assert parsed(b'{\n "key": "a",\n "value": "b"\n}') == [Row(b"a", b"b", 0, 1)], "a single record"
    assert parsed(b"{}") == parsed(b"") == parsed(b"\xff\xfe") == []


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b'{"key": "a"}', 'line 1: a record needs either "value" or "value_base64"'),
        (b'{"Key": "a", "Value": "b"}', "line 1: unknown field 'Key'"),
        (b'{"key": "a", "value": "b", "ttl": "5"}', "line 1: unknown field 'ttl'"),
        (b'{"k": "a"}\n{"k": "b"}', 'line 2: the object in line 1 lacks "key" or "value"'),
        (b'{"a": "",\n"b": 1,\n"c": ""}', "line 2: the value of 'b' must be a string"),
        (b'{"a": null}', "line 1: the value of 'a' must be a string"),
        (b'{"a": ' + b"[" * 5000, "line 1: 'a' holds an object or an array"),
        (b'{"a": "",\n}', "line 2: invalid JSON: expected a name"),
        (b"[]", "line 1: expected an object, not an array"),
        (GOOD + b'{"key": "b", "value": "caf\xe9"}', "line 2: this is not text in UTF-8"),
        (GOOD + b"\xc3", "line 2: this is not text in UTF-8"),
        (GOOD.decode().encode("utf-16") + b"{", "line 2: this is not text in UTF-16"),
        (GOOD + b'{"key": "b", "value": "\\udc80"}', "line 2: \"value\" has the lone surrogate '\\udc80'"),
        (GOOD + b'{"key": "b", "value": "C:\\users"}', "line 2: invalid JSON: invalid \\uxxxx escape"),
        (GOOD + b'{"key": "b", "value": "cut', "line 2: invalid JSON: unterminated string"),
        (GOOD + b'{"key": "b", "value": ""\n\n' + GOOD, "line 2: invalid JSON: expected ',' or '}'"),
        (GOOD + b'{"key": "", "value": ""}', "line 2: a key has 1 to 511 bytes"),
        (GOOD + b'{"key": "b", "key": "c", "value": ""}', 'line 2: "key" occurs twice'),
        (GOOD + b'{"key": "b", "value": "", "value_base64": ""}', "line 2: a record needs either"),
        (GOOD + b'{"key": "b", "value_base64": "a-b_"}', 'line 2: "value_base64" is not base64'),
        *[
            (GOOD + b'{"key": "b", "value": "", "seconds": %b}' % seconds, 'line 2: "seconds" must be a number')
            for seconds in (b"0", b"-1", b"NaN", b"true", b'"5"', b"9" * 5000)
        ],
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_error_names_its_line(data: bytes, message: str) -> None:
    with pytest.raises(InvalidLine) as error:
        parsed(data)
    assert str(error.value).startswith(message)


ETCD_PAIR = b'{"key":"L2E=","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}'


@pytest.mark.parametrize(
    ("data", "name"),
    [
        (b'{"header":{"cluster_id":1,"revision":2},"kvs":[%b],"count":1}' % ETCD_PAIR, "etcd"),
        (b'{\n  "header": {\n    "cluster_id": "1"\n  }\n}', "etcd"),
        (ETCD_PAIR, "etcd"),
        (b'[\n\t{\n\t\t"key": "a",\n\t\t"flags": 0,\n\t\t"value": "MQ=="\n\t}\n]', "Consul"),
        (b'[{"LockIndex":0,"Key":"a","Flags":0,"Value":"MQ==","CreateIndex":9,"ModifyIndex":9}]', "Consul"),
    ],
)
def test_a_dump_of_another_store_is_named_with_its_conversion(data: bytes, name: str) -> None:
    with pytest.raises(InvalidLine, match=f"of {name}, whose .* in base64. Convert .* `jq -c "):
        parsed(data)


def test_a_compressed_file_and_a_backup_are_recognised() -> None:
    with pytest.raises(InvalidLine, match="is compressed: decompress it first"):
        parsed(gzip.compress(GOOD))
    with pytest.raises(InvalidLine, match="is a backup: load it with `madkv restore`"):
        parsed(MAGIC + bytes(100))


def test_the_longest_spelling_of_a_value_is_read_and_an_endless_one_is_refused() -> None:
    rows = parse(chain([format_line(b"a", bytes(VALUE_BYTES_MAX)), b'{"key": "'], repeat(b"x" * 2**20)))
    assert next(rows).value == bytes(VALUE_BYTES_MAX)
    with pytest.raises(InvalidLine, match="line 2: a value has at most"):
        next(rows)


def test_an_object_is_read_as_a_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jsonl, "TOKEN_CHARACTERS_MAX", 10)
    members = (b'"%d":%b"abcdefgh",\r\n' % (number, b" " * number) for number in range(10**12))
    rows = parse(bytes([byte]) for byte in chain(b"{", chain.from_iterable(members)))
    assert list(islice(rows, 50)) == [Row(b"%d" % number, b"abcdefgh", 0, number + 1) for number in range(50)]


def test_the_fast_path_for_short_lines_changes_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def result(data: bytes, characters_max: int) -> list[Row] | str:
        monkeypatch.setattr(jsonl, "SHORT_LINE_CHARACTERS_MAX", characters_max)
        try:
            return list(parse([data]))
        except InvalidLine as error:
            return str(error)

    rng = random.Random(1)
    valid = ["{", '"key"', ":", '"a"', ",", '"value"', ":", '"\\""', ",", '"seconds"', ":", "1", "}", "\n"]
    others = [*valid, "", " ", "[", "[]", "{}", "null", '"leased":true,', "\ufeff", "\0", '""', "[" * 2000]
    lines = ['{"key": "a", "value": "", "leased": true, "seconds": []}\n', '[["key", "a"], ["value", ""]]\n']
    lines += ["".join(rng.choice(others) if rng.random() < 0.1 else each for each in valid) for _ in range(500)]
    for data in (GOOD + line.encode() + GOOD for line in lines):
        assert result(data, 4096) == result(data, 0)


@pytest.mark.gate
def test_the_fast_path_for_exported_lines_changes_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def result(data: bytes, rows_at_once: int) -> list[Row] | str:
        monkeypatch.setattr(jsonl, "ROWS_AT_ONCE", rows_at_once)
        try:
            return list(parse([data]))
        except InvalidLine as error:
            return str(error)

    rng = random.Random(1)
    valid = ['{"key": "', "a", '", "value": "', '\\"é', '"', ', "seconds": ', "1", ".5", "}", "\n"]
    others = [*valid, "", " ", "0", "-", "e9", "9" * 12, "\\ud800", "\\x", "\t", "\0", "\r", "k" * 511, "é" * 256]
    lines = ["".join(rng.choice(others) if rng.random() < 0.1 else each for each in valid) for _ in range(1000)]
    lines += [format_line(b"k", b"v" * size).decode() for size in (VALUE_BYTES_MAX, VALUE_BYTES_MAX + 1)]
    for data in (GOOD * 3 + line.encode() + GOOD * 3 for line in lines):
        assert result(data, 2) == result(data, 0)


def test_ascii_is_spelt_the_same_with_and_without_a_ttl() -> None:
    text = bytes(range(128))
    assert format_line(text, text) == format_line(text, text, 1500).replace(b', "seconds": 1.5', b"")
