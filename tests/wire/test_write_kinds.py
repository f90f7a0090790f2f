"""The table of write kinds, and the names of format levels: whatever is forgotten must fail loudly."""

import ast
import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import madkv
from madkv.levels import LATEST
from madkv.wire import features, writes
from madkv.wire.transactions import (
    Change,
    ReadSet,
    encode_addition,
    encode_expiring,
    encode_number,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.two_phase import PreparedTransaction, TransactionId, encode_commit, encode_prepare
from madkv.wire.validation import level_needed, read_write_set
from madkv.wire.writes import CLIENT_KINDS, KINDS, Kind
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.writes import entry

SOURCE = Path(madkv.__file__).parent
CHANGES = [Change(b"k", b"v")]
VALUES = {
    writes.PUT: b"v",
    writes.SWAP: b"v",
    writes.DELETE: b"",
    writes.TRANSACT: encode_transaction(ReadSet(), CHANGES),
    writes.GRANT: encode_number(10_000),
    writes.RENEW: encode_number(1),
    writes.REVOKE: encode_number(1),
    writes.DELETE_RANGE: encode_range_delete(b"l"),
    writes.RAISE_TOKEN: encode_number(1),
    writes.PREPARE: encode_prepare(PreparedTransaction(TransactionId(1, 1, 1), 5, ReadSet(), CHANGES)),
    writes.COMMIT: encode_commit([1], ReadSet(), CHANGES),
    writes.ADD: encode_addition(1, 0),
    writes.PUT_FOR: encode_expiring(b"v", 10_000),
    writes.EXPIRE: encode_number(10_000),
}
"""A valid value for each kind of write."""


@pytest.mark.parametrize("number", CLIENT_KINDS, ids=lambda number: KINDS[number].name)
def test_each_kind_has_the_level_and_result_type_that_it_declares(number):
    kind, value, group = KINDS[number], VALUES[number], DrivenFSM()
    assert level_needed((number, 1, b"k", value)) == kind.level
    group.apply(entry(writes.PUT, b"k", b"1"))
    assert type(group.apply(entry(number, b"k", value))) is (bytes if kind.returns_bytes else bool)
    if kind.scope == writes.TRANSACTION:
        assert read_write_set(number, value)[1] == CHANGES


def test_no_property_of_a_kind_has_a_default():
    parameters = inspect.signature(Kind).parameters
    assert set(parameters) == set(Kind.__slots__)
    assert [name for name, each in parameters.items() if each.default is not each.empty] == []


@pytest.mark.parametrize(
    ("number", "module", "message"),
    [
        (99, "madkv.wire.validation", "add these kinds of write to the validators in madkv/wire/validation.py: new"),
        (writes.REFUSE, "madkv", "new has the same number as refuse"),
    ],
)
def test_an_incomplete_kind_cannot_be_imported(number, module, message):
    program = (
        "from madkv.wire import writes\n"
        "new = writes.Kind('new', 'new', level=1, scope=writes.KEY, is_blind=False, returns_bytes=False, grows=True)\n"
        f"writes.CLIENT_KINDS[writes._declare({number}, new)] = new\n"
        f"import {module}"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=SOURCE.parent, capture_output=True, text=True)
    assert result.stderr.endswith(f"AssertionError: {message}\n")


@pytest.mark.parametrize("like", [None, writes.PUT_FOR, writes.RAISE_TOKEN])
def test_the_executor_rejects_an_unknown_kind(like, monkeypatch):
    if like is not None:
        monkeypatch.setitem(KINDS, 99, KINDS[like])
    group = DrivenFSM()
    with pytest.raises(AssertionError, match="does not know writes of kind 99"):
        group.apply(entry(99, b"k", encode_number(1234)))
    assert (group.fsm.leases.token, group.pairs()) == (0, {})


def test_every_level_has_a_named_feature():
    assert {level for name, level in vars(features).items() if name.endswith("_LEVEL")} == set(range(1, LATEST + 1))


@pytest.mark.gate
def test_format_levels_are_compared_with_named_constants_not_numbers():
    """Level 1 is exempt, because the encodings of a level itself treat it specially."""
    found = []
    for path in SOURCE.rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "level" in text else ():
            if isinstance(node, ast.Compare) and "level" in ast.unparse(node):
                operands = [each.value for each in (node.left, *node.comparators) if isinstance(each, ast.Constant)]
                found += [f"{path.name}:{node.lineno}" for each in operands if each in range(2, LATEST + 2)]
    assert found == []
