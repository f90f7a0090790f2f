"""Sorts a recipe's words into arguments and options, for justmod/arguments.sh.

Usage: `tools.recipes.arguments JUST RECIPE WORDS...`. If a word is out of place, this prints shell commands that run
the recipe again. Otherwise it prints nothing.
"""

import difflib
import glob
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence

from tools.common.checkout import ROOT
from tools.common.entry_point import complain, run_tool

ASSIGNMENT = re.compile(r"([A-Za-z][\w-]*)=(.*)", re.DOTALL)
FLAG = re.compile(r"--?[A-Za-z]")
OPTIONS = {
    "manager": ("http", "tls"),
    "server": ("http", "tls"),
    "service": ("http", "tls"),
    "client": ("tls",),
    "start": ("tls",),
}
"""The `name=value` options of recipes whose programs take only `--name`. All other programs check their own."""
TLS_COMMANDS = {
    "yes": 'export MADKV_TLS="${MADKV_TLS:-$root/tls}"',
    "no": "unset MADKV_TLS MADKV_TLS_CA MADKV_TLS_CERT MADKV_TLS_KEY",
}


class UsageError(Exception):
    """The words do not fit the recipe."""


class Invocation:
    """A recipe's words, sorted. `defaults` has its parameters, with None for a required one. Raises UsageError."""

    def __init__(self, recipe: str, defaults: dict[str, str | None], words: Sequence[str]) -> None:
        self._recipe = recipe
        self._defaults = defaults
        self._known_options = OPTIONS.get(recipe.rpartition("::")[2])
        self._typed = _without_defaults(words, defaults)
        self._arguments: dict[str, str] = {}
        self._options: list[str] = []
        self.tls: str | None = None

        unfilled = list(defaults)
        follows_flag = False
        for position, word in enumerate(self._typed):
            assignment = ASSIGNMENT.fullmatch(word)
            if (assignment or FLAG.match(word)) and (parameter := self._existing_directory(word, position)):
                complain(f"madkv {recipe}: using ./{word} as {parameter}, because that data directory exists")
                self._set(parameter, f"./{word}")
                if assignment and not self._is_option(assignment[1]):
                    continue
            if assignment:
                self._take_assignment(assignment, position, follows_flag)
            elif FLAG.match(word) or follows_flag or not unfilled:
                self._options.append(word)
            elif not self._options or len(defaults) == 1:
                # Skip the parameters that were given by name. If no other is left, `_set` refuses the word.
                while len(unfilled) > 1 and unfilled[0] in self._arguments:
                    unfilled.pop(0)
                self._set(unfilled.pop(0), word)
            elif "crashing" in defaults and position < len(defaults):
                # An option may stand in for one of the arguments that only name a fuzzer's log.
                self._set(list(defaults)[position], word)
            else:
                # It is unclear whether the option stands in for an argument, or was inserted before one.
                raise UsageError(f"write {shlex.join(self._options)} after all arguments; {self._usage()}")
            follows_flag = bool(FLAG.match(word)) and "=" not in word

    def words(self) -> list[str] | None:
        """Return all arguments and then the options. Raises UsageError.

        An option such as `--help` or `mistake=` may replace a required argument. The result is then None, and the
        program gets the words as they are.
        """
        arguments = []
        for name, value in (self._defaults | self._arguments).items():
            if value is not None:
                arguments.append(value)
            elif len(self._defaults) == 1 or any(map(FLAG.match, self._options)):
                return None
            else:
                raise UsageError(f"{name} is missing; {self._usage()}")
        return [*arguments, *self._options]

    def _take_assignment(self, assignment: re.Match[str], position: int, follows_flag: bool) -> None:
        word, name, value = assignment[0], assignment[1].lower().replace("-", "_"), assignment[2]
        if name in self._defaults:
            self._set(name, f"./{value}" if ASSIGNMENT.match(value) else os.path.expanduser(value))
        elif name == "tls" and value in TLS_COMMANDS:
            self.tls = value
        elif follows_flag:  # It may be that flag's value.
            self._options.append(word)
        elif name == "tls":
            raise UsageError(f"tls must be yes or no, as in: {self._command_with(position, 'tls=yes')}")
        elif self._is_option(name):
            self._options.append(f"{name.replace('_', '-')}={value}")
        else:
            raise UsageError(f"{word}: unknown name; {self._usage()}\n{self._correction(position, name, value)}")

    def _is_option(self, name: str) -> bool:
        return self._known_options is None or name in self._known_options

    def _set(self, name: str, value: str) -> None:
        if name in self._arguments:
            raise UsageError(f"{name} is given twice, as {self._arguments[name]!r} and {value!r}; {self._usage()}")
        self._arguments[name] = value

    def _existing_directory(self, word: str, position: int) -> str | None:
        """Return the parameter at this position if the word names a data directory, as it did up to 0.7.0."""
        match list(self._defaults)[position:]:
            case ["backer_path"] if os.path.isdir(word):
                return "backer_path"
            case ["backer_prefix"] if glob.glob(glob.escape(f"{word}.{self._typed[0]}") + "*"):
                return "backer_prefix"
        return None

    def _correction(self, position: int, name: str, value: str) -> str:
        known = [*self._defaults, *(self._known_options or ())]
        if similar := difflib.get_close_matches(name, known) or [each for each in known if name in each.split("_")]:
            return f"Did you mean: {self._command_with(position, f'{similar[0]}={value}')}"
        flag = f"--{name.replace('_', '-')}"
        advice = f"If --help lists {flag}, write: {self._command_with(position, f'{flag}={value}')}"
        if list(self._defaults)[position:] in (["backer_path"], ["backer_prefix"]):
            advice += f"\nIf it is a directory, write: {self._command_with(position, f'./{self._typed[position]}')}"
        return advice

    def _command_with(self, position: int, word: str) -> str:
        return shlex.join(["./justw", self._recipe, *self._typed[:position], word, *self._typed[position + 1 :]])

    def _usage(self) -> str:
        arguments = [name if default is None else f"[{name}]" for name, default in self._defaults.items()]
        options = [f"[{name}=yes]" for name in self._known_options or ()]
        return " ".join(["usage: ./justw", self._recipe, *arguments, *options, "[OPTIONS]"])


def _without_defaults(words: Sequence[str], defaults: dict[str, str | None]) -> list[str]:
    """Return the words that the user typed. `just` has appended the defaults of the remaining parameters."""
    typed = list(words)
    if len(typed) == len(defaults):
        for name, default in reversed(defaults.items()):
            # In `p2::server 1 --api-port 3777`, the value happens to be the default of its position.
            flag = f"--{name.replace('_', '-')}"
            is_flag_value = len(typed) > 1 and typed[-2] in (flag, f"{flag}s")
            if typed[-1] != default or is_flag_value:
                break
            typed.pop()
    return typed


def defaults_of(just: Sequence[str], recipe: str) -> dict[str, str | None]:
    """Return a recipe's named parameters with their defaults."""
    found = json.loads(subprocess.check_output([*just, "--dump", "--dump-format=json"]))
    module, _, name = recipe.rpartition("::")
    if module:
        found = found["modules"][module]
    parameters = found["recipes"][name]["parameters"]
    return {each["name"]: each["default"] for each in parameters if each["kind"] == "singular"}


def main() -> int:
    """Print the commands, if any are needed, and return the exit status."""
    program, recipe, *words = sys.argv[1:]
    just = [program, "--justfile", str(ROOT / "Justfile")]
    defaults = defaults_of(just, recipe)
    if words[len(defaults) :] == [""]:  # the options' default
        words.pop()
    try:
        invocation = Invocation(recipe, defaults, words)
        arranged = invocation.words()
    except UsageError as error:
        complain(f"madkv {recipe}: {error}")
        return 2
    if invocation.tls:
        print(TLS_COMMANDS[invocation.tls])
    if arranged is not None and arranged != words:
        print("exec", shlex.join([*just, recipe, *arranged]))
    return 0


if __name__ == "__main__":
    run_tool("madkv", main)
