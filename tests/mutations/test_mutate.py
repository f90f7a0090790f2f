"""The known mistakes: that all are there and fit the code. What catches them is shown by `./justw sim::mutations`."""

import re
import tempfile
from pathlib import Path

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tools.mutations.catalogue import LISTS, REQUIRED, entries
from tools.mutations.mutation import ROOT, CheckError, Mutation, MutationSuite, Step, Verdict, mutated, search, tests

pytestmark = pytest.mark.full

BASES = {
    "core.py": (ROOT / "madkv/raft/state.py",),
    "durable.py": (ROOT / "madkv/storage/state.py", ROOT / "madkv/storage/index.py"),
}
"""Where else a file's classes have their attributes from."""
MADE = r"def (\w+)|self\.(\w+)(?:: [^=\n]+)? = |hasattr\(self, \"(\w+)\"\)"
"""Attributes that a mistake brings along."""


class KnownMistakesTest(SynchronousTestCase):
    def test_each_stands_for_something(self) -> None:
        self.assertEqual(set(entries()), {name for names in REQUIRED.values() for name in names})

    def test_names_are_unique(self) -> None:
        self.assertEqual(len(entries()), sum(len(each.mutations) for each in LISTS))

    def test_every_mistake_fits_the_code(self) -> None:
        """Those that do not would pass unnoticed until somebody runs all of them."""
        for each in LISTS:
            for name, file, changes in each.mutations:
                self.assertIsNotNone(mutated((ROOT / each.package / file).read_text(), changes), name)

    def test_they_use_no_name_that_is_gone(self) -> None:
        """Such a mistake would be caught by whatever runs into the name, and show nothing of the checks."""
        for each in LISTS:
            for name, file, changes in each.mutations:
                path = ROOT / each.package / file
                text = mutated(path.read_text(), changes)
                assert text is not None
                sources = [source.read_text() for source in (path, *BASES.get(file, ()))]
                known = {word for source in sources for word in re.findall(r"\w+", source)}
                known |= {made for kinds in re.findall(MADE, text) for made in kinds}
                self.assertEqual(set(re.findall(r"\bself\.(\w+)", text)) - known, set(), name)


class VerdictTest(SynchronousTestCase):
    """Checks that say nothing of the mistake are told apart from those that catch it."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.copy = Path(directory.name)
        (self.copy / "adder.py").write_text("def add(a, b):\n    return a + b\n")
        (self.copy / "tests").mkdir()
        self.write_test("test_adder", "from adder import add\n\n\ndef test_it_adds():\n    assert add(2, 3) == 5\n")

    def write_test(self, name: str, code: str) -> None:
        (self.copy / "tests" / f"{name}.py").write_text(code)

    def judge(self, old: str, new: str, *steps: Step, seeds: Step | None = None) -> Verdict:
        mistake: Mutation = ("a mistake", "adder.py", [(old, new)])
        verdict = MutationSuite("adder", ".", [mistake], steps, seeds).judge(self.copy, mistake)
        self.assertIn("return a + b", (self.copy / "adder.py").read_text(), "it is taken out again")
        return verdict

    def test_a_test_that_fails_catches_it(self) -> None:
        verdict = self.judge("a + b", "a - b", tests("tests/test_adder.py"))
        self.assertEqual(verdict.caught_by, "adder.it_adds")

    def test_one_that_no_test_sees_is_not_caught(self) -> None:
        verdict = self.judge("a + b", "b + a", tests("tests/test_adder.py"))
        self.assertEqual((verdict.caught_by, str(verdict)), ("", "NOT CAUGHT"))

    def test_one_that_does_not_fit_is_not_caught(self) -> None:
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
