"""Replays each target's corpus, verbatim and with a few mutations."""

import subprocess
import sys

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.processes import ROOT
from tools.fuzzing import corpus
from tools.fuzzing.targets import TARGETS

MUTATIONS_MAX = 3
LEAKED_OBJECTS_MAX = 30
"""Allowance for the interpreter's own caches: less than one leaked connection, or one object per input."""
COUNT = """
import gc
from twisted.logger import globalLogBeginner
globalLogBeginner.beginLoggingTo([], redirectStandardIO=False)
from tools.fuzzing import corpus
from tools.fuzzing.targets import TARGETS

def objects_after(check, inputs, rounds):
    for _ in range(rounds):
        for data in inputs:
            check(data)
    gc.collect()
    return len(gc.get_objects())

for name, check in TARGETS.items():
    inputs = corpus.load(name)
    print(name, -objects_after(check, inputs, 2) + objects_after(check, inputs, 3))
"""
FRAGMENTS = (b"\0", b"\xff", b"\0\0", b"\xff\xff", b"\0\0\0\1", b"\x7f" + b"\xff" * 7, b"\x80" + bytes(7), b"\n")


@pytest.mark.parametrize("target", TARGETS)
def test_target_passes_on_its_corpus(target: str) -> None:
    inputs = corpus.load(target)
    assert inputs, "empty corpus: run fuzz::run with --keep"
    for data in inputs:
        TARGETS[target](data)


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
def test_target_passes_on_mutated_inputs(target: str) -> None:
    inputs = corpus.load(target)
    fragments = st.sampled_from(FRAGMENTS) | st.binary(max_size=12) | st.sampled_from(inputs)

    @settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    @given(
        st.sampled_from(inputs),
        st.lists(st.tuples(st.integers(0), st.integers(0, 12), fragments), max_size=MUTATIONS_MAX),
    )
    def check(data: bytes, mutations: list[tuple[int, int, bytes]]) -> None:
        for at, removed, fragment in mutations:
            at %= len(data) + 1
            data = data[:at] + fragment + data[at + removed :]
        TARGETS[target](data)

    check()


@pytest.mark.slow
def test_targets_leak_no_objects() -> None:
    """The count runs in a subprocess with logging started, because until then Twisted buffers events and the objects
    they refer to.
    """
    done = subprocess.run([sys.executable, "-c", COUNT], cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    leaked = {name: int(more) for name, more in map(str.split, done.stdout.splitlines())}
    assert leaked.keys() == TARGETS.keys()
    assert not {name: more for name, more in leaked.items() if more >= LEAKED_OBJECTS_MAX}


def test_corpus_files_match_the_targets() -> None:
    assert {path.stem for path in corpus.DIRECTORY.iterdir()} == TARGETS.keys()


def test_a_malformed_corpus_line_is_rejected(tmp_path: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(corpus, "DIRECTORY", tmp_path)
    corpus.save("boxes", [b"b\n", b"", b"a\xff"])
    assert corpus.load("boxes") == [b"", b"a\xff", b"b\n"]
    for invalid in ("'text'", "b'", "1 +"):
        corpus.file_of("boxes").write_text(f"b''\n{invalid}\n")
        with pytest.raises(ValueError, match="line 2: not a bytes literal"):
            corpus.load("boxes")


@pytest.mark.slow
def test_the_command_lists_targets_and_rejects_bad_arguments() -> None:
    listed = _fuzz("--list")
    assert [line.split()[0] for line in listed.stdout.splitlines()] == list(TARGETS)
    for invalid, line in (
        (("nothing",), "unknown target 'nothing'"),
        (("boxes", "seconds=0"), "seconds must be at least 1, not 0"),
    ):
        done = _fuzz(*invalid)
        assert done.returncode == 2 and line in done.stderr


def _fuzz(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tools.fuzzing.run", *words]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
