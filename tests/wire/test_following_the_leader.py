"""A plain AMP script learns the leader and the epoch from an error, although AMP passes on only its description."""

import ast

import pytest

from madkv.wire.commands import NotLeader, WrongPartition
from tests.examples.running import check_program, current_programs
from tests.processes import ROOT, madkv
from tools.harness.machines import Machines


def descriptions(kind):
    """Yield the source of each description with which a node raises this error, if it has a number to pass on."""
    for path in ROOT.glob("madkv/**/*.py"):
        if "client" not in path.parts and f"{kind.__name__}(" in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                is_call = isinstance(node, ast.Call) and ast.unparse(node.func) == kind.__name__
                if is_call and (kind is WrongPartition or len(node.args) > 1):
                    yield "".join(
                        getattr(part, "value", "") if isinstance(part, ast.Constant) else "17"
                        for part in node.args[0].values
                    )


@pytest.mark.parametrize(("kind", "attribute"), [(NotLeader, "leader"), (WrongPartition, "epoch")])
def test_each_description_ends_with_its_number(kind, attribute):
    assert {getattr(kind(text), attribute) for text in descriptions(kind)} == {17}


def test_a_description_without_a_number_gives_the_default():
    assert (NotLeader("no leader is known").leader, NotLeader("7").leader, WrongPartition("moved").epoch) == (
        None,
        None,
        0,
    )


@pytest.mark.slow
def test_the_manuals_script_is_led_to_the_last_replica(tmp_path):
    (script,) = [each for each in current_programs().values() if "except NotLeader" in each.code]
    with Machines(tmp_path, 3) as store:
        store.grow(3)
        assert madkv("transfer-leader", "s0.2", "--address", store.address).returncode == 0
        code = script.code.replace("number + 1 if error.leader is None else ", "")
        check_program(script._replace(code=code), store.address.split(",")[0])
