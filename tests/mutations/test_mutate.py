"""The known mutations are complete and apply to the code. `./justw sim::mutations` shows what catches them."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tools.mutations.__main__ import choose
from tools.mutations.catalogue import LISTS, entries
from tools.mutations.mutation import ROOT, CheckError, Mutation, MutationSuite, Step, Verdict, mutated, search, tests

BASES = {
    "core.py": (ROOT / "madkv/raft/state.py",),
    "client/coordination/locks.py": (ROOT / "madkv/client/coordination/leases.py",),
    "durable.py": (ROOT / "madkv/storage/state.py", ROOT / "madkv/storage/index.py"),
}
"""Files that define the base classes of each file's classes."""
INTRODUCED = r"def (\w+)|self\.(\w+)(?:: [^=\n]+)? = |hasattr\(self, \"(\w+)\"\)"
"""Matches attributes that a mutation introduces."""


class CatalogueTest(SynchronousTestCase):
    def test_a_mutation_is_chosen_by_its_name_or_its_title(self) -> None:
        self.assertEqual(choose(["no-op at election"]), ["raft: no no-op at election"])
        self.assertEqual(choose(["the term not persisted"]), ["raft: term not persisted"])
        self.assertEqual(choose([]), list(entries()))

    def test_the_suites_name_existing_tests(self) -> None:
        for path in re.findall(r'"(tests/[^"]+)"', (ROOT / "tools/mutations/catalogue.py").read_text()):
            self.assertTrue((ROOT / path.partition("::")[0]).exists(), path)

    def test_names_are_unique(self) -> None:
        self.assertEqual(len(entries()), sum(len(each.mutations) for each in LISTS))

    def test_every_mutation_fits_the_code(self) -> None:
        """A stale mutation would otherwise go unnoticed until the next full run."""
        for each in LISTS:
            for name, file, changes in each.mutations:
                self.assertIsNotNone(mutated((ROOT / each.package / file).read_text(), changes), name)

    @pytest.mark.gate
    def test_no_mutation_uses_a_removed_attribute(self) -> None:
        """Such a mutation would fail on the missing name, and prove nothing about the checks."""
        for each in LISTS:
            for name, file, changes in each.mutations:
                path = ROOT / each.package / file
                text = mutated(path.read_text(), changes)
                assert text is not None
                sources = [source.read_text() for source in (path, *BASES.get(file, ()))]
                known = {word for source in sources for word in re.findall(r"\w+", source)}
                known |= {made for kinds in re.findall(INTRODUCED, text) for made in kinds}
                self.assertEqual(set(re.findall(r"\bself\.(\w+)", text)) - known, set(), name)

    @pytest.mark.gate
    def test_no_mutation_has_a_syntax_error_or_an_undefined_name(self) -> None:
        """Any test that runs such code fails, whether or not it would notice the bug."""
        with tempfile.TemporaryDirectory() as directory:
            for title, (suite, (_, file, changes)) in entries().items():
                text = mutated((ROOT / suite.package / file).read_text(), changes)
                assert text is not None
                Path(directory, re.sub(r"\W+", "_", title) + ".py").write_text(text)
            options = ("--isolated", "--no-cache", "--quiet", "--target-version=py314", "--output-format=concise")
            command = (sys.executable, "-m", "ruff", "check", *options, "--select=F821,F823")
            done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        self.assertEqual((done.stdout + done.stderr, done.returncode), ("", 0))


@pytest.mark.gate
class VerdictTest(SynchronousTestCase):
    """A check that fails to run is distinguished from one that catches the mutation."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.copy = Path(directory.name)
        (self.copy / "adder.py").write_text("def add(a, b):\n    return a + b\n")
        (self.copy / "tests").mkdir()
        self.write_test("conftest", "def pytest_addoption(parser):\n    parser.addoption('--stage')\n")
        self.write_test("test_adder", "from adder import add\n\n\ndef test_it_adds():\n    assert add(2, 3) == 5\n")

    def write_test(self, name: str, code: str) -> None:
        (self.copy / "tests" / f"{name}.py").write_text(code)

    def judge(self, old: str, new: str, *steps: Step, seeds: Step | None = None) -> Verdict:
        mutation: Mutation = ("a mutation", "adder.py", [(old, new)])
        verdict = MutationSuite("adder", ".", {"a wrong sum": [mutation]}, steps, seeds).judge(self.copy, mutation)
        self.assertIn("return a + b", (self.copy / "adder.py").read_text(), "the mutation is reverted")
        return verdict

    def test_a_failing_test_catches_the_mutation(self) -> None:
        verdict = self.judge("a + b", "a - b", tests("tests/test_adder.py"))
        self.assertEqual(verdict.caught_by, "adder.it_adds")

    def test_an_equivalent_mutation_is_not_caught(self) -> None:
        verdict = self.judge("a + b", "b + a", tests("tests/test_adder.py"))
        self.assertEqual((verdict.caught_by, str(verdict)), ("", "NOT CAUGHT"))

    def test_a_stale_mutation_is_not_caught(self) -> None:
        verdict = self.judge("a * b", "a - b", tests("tests/test_adder.py"))
        self.assertEqual((verdict.caught_by, str(verdict)), ("", "DOES NOT FIT THE CODE ANY MORE"))

    def test_a_check_that_cannot_run_catches_nothing(self) -> None:
        for check in (tests("tests/test_gone.py"), search("no_such_module", "seed")):
            with self.assertRaises(CheckError):
                check(self.copy)
            verdict = self.judge("a + b", "a - b", check)
            self.assertEqual(verdict.caught_by, "")
            self.assertIn("THE CHECK BROKE DOWN", str(verdict))

    def test_a_search_names_the_seed(self) -> None:
        (self.copy / "seeds.py").write_text(
            "from adder import add\nif add(2, 3) != 5:\n    raise SystemExit('seed 7 FAILED: not five')\n"
        )
        seeds = search("seeds", "seed")
        self.assertEqual(seeds(self.copy), "")
        self.assertEqual(self.judge("a + b", "a - b", seeds=seeds).caught_by, "seed 7 (not five)")
