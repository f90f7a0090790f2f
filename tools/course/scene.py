"""Drives line clients through a testcase, printing each call, its response, and the expected response on a mismatch."""

import time
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from tools.common.transcript import Transcript
from tools.harness.fleet import Completion, Fleet
from tools.linearizability.history import Result
from tools.linearizability.lines import Call, MalformedReply, line, parse, show

NAMES = "ABCDEFGH"
"""Client names, in start order."""
CALL_SECONDS = 120.0
SHOWN_BYTES = 48
"""Bytes shown from each end of long data."""


class SceneAborted(Exception):
    """The testcase cannot continue: a client exited, timed out or sent a malformed reply."""


class Anything:
    """A wildcard expectation, for responses that are checked later."""


ANYTHING: Final = Anything()


class Scene:
    """The clients of a testcase. `failures` holds one line per failed check."""

    def __init__(self, fleet: Fleet, out: Transcript) -> None:
        self.failures: list[str] = []
        self._fleet = fleet
        self._out = out
        self._blocked: dict[str, Call] = {}
        self._late: dict[str, Completion] = {}
        """Responses that have arrived but have not been consumed yet."""

    def tell(self, text: str) -> None:
        """Print a caption for the next calls."""
        self._out.say("")
        self._out.say(text)

    def enter(self, name: str) -> None:
        """Start the next client."""
        assert NAMES[self._fleet.add().number] == name
        self._out.say(f"  * client {name} starts")

    def ask(self, name: str, call: Call, expected: Result | Anything = ANYTHING) -> Result:
        """Make a call through the named client and check the response."""
        return self.ask_together({name: (call, expected)})[name]

    def ask_together(
        self, asked: Mapping[str, tuple[Call, Result | Anything]], verbose: bool = True
    ) -> dict[str, Result]:
        """Make one call per client concurrently, and return the responses.

        Mismatches are always printed, expected responses only if `verbose` is set.
        """
        for name, (call, _) in asked.items():
            self._fleet.send(NAMES.index(name), line(call))
        results: dict[str, Result] = {}
        for completion in self._completions(asked):
            name = NAMES[completion.client]
            results[name] = self._result(name, asked[name][0], completion)
        for name, (call, expected) in asked.items():
            self._judge(name, call, results[name], expected, verbose)
        return results

    def ask_blocked(self, asked: Mapping[str, Call], seconds: float) -> None:
        """Make one call per client and check that all stay blocked for `seconds`. The calls remain in flight."""
        for name, call in asked.items():
            self._fleet.send(NAMES.index(name), line(call))
        self._blocked |= asked
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self._receive(self._fleet.wait(left))
        for name, call in asked.items():
            if name in self._late:
                self._out.say(f"  {name}: {_brief(line(call))} -> WRONG: answered, but should have blocked")
                self.failures.append(f"{name}: {_brief(line(call))}")
            else:
                self._out.say(f"  {name}: {_brief(line(call))} -> no answer within {seconds:g} s; {name} keeps waiting")

    def answer(self, name: str, expected: Result | Anything = ANYTHING) -> Result:
        """Wait for the response to an `ask_blocked` call and check it."""
        call = self._blocked.pop(name)
        completion = self._late.pop(name, None) or next(iter(self._completions([name])))
        result = self._result(name, call, completion)
        self._judge(name, call, result, expected, verbose=True)
        return result

    def _result(self, name: str, call: Call, completion: Completion) -> Result:
        assert completion.reply is not None
        try:
            return parse(call, completion.reply)
        except MalformedReply as error:
            raise SceneAborted(f"client {name}: {error}") from None

    def _judge(self, name: str, call: Call, result: Result, expected: Result | Anything, verbose: bool) -> None:
        matches = isinstance(expected, Anything) or result == expected
        if verbose or not matches:
            verdict = "" if matches else f"   WRONG: expected {_answer(expected)}"
            self._out.say(f"  {name}: {_brief(line(call))} -> {_answer(result)}{verdict}")
        if not matches:
            self.failures.append(f"{name}: {_brief(line(call))}")

    def expect(self, holds: bool, what: str) -> None:
        """Print a claim and whether it holds. If not, the testcase fails."""
        self._out.say(f"  {'Right' if holds else 'WRONG'}: {what}")
        if not holds:
            self.failures.append(what)

    def end(self) -> None:
        """Shut all clients down with STOP. Each must acknowledge it and exit with status 0."""
        faults = self._fleet.dismiss()
        for number, fault in faults.items():
            self.expect(False, f"client {NAMES[number]} {fault}")
        if not faults:
            self.expect(True, "the clients acknowledge STOP and exit with status 0")

    def _completions(self, names: Collection[str]) -> Sequence[Completion]:
        """Wait for a response from each named client, buffering any that arrive for `ask_blocked` calls."""
        completions: dict[str, Completion] = {}
        deadline = time.monotonic() + CALL_SECONDS
        while len(completions) < len(names):
            arrived = self._fleet.wait(max(0.0, deadline - time.monotonic()))
            if not arrived and time.monotonic() >= deadline:
                left = len(names) - len(completions)
                raise SceneAborted(f"{left} of {len(names)} clients gave no answer within {CALL_SECONDS:g} s")
            self._receive(arrived)
            for name in names:
                if name in self._late:
                    completions[name] = self._late.pop(name)
        return list(completions.values())

    def _receive(self, arrived: Sequence[Completion]) -> None:
        for completion in arrived:
            if completion.reply is None:
                log_tail = self._fleet.clients[completion.client].log_tail()
                raise SceneAborted(f"client {NAMES[completion.client]} exited without answering{log_tail}")
            self._late[NAMES[completion.client]] = completion


def _brief(data: bytes) -> str:
    return show(data, SHOWN_BYTES, SHOWN_BYTES)


def _answer(result: Result | Anything) -> str:
    if isinstance(result, bool):
        return "found" if result else "not_found"
    if isinstance(result, tuple):
        pairs = ", ".join(f"{_brief(key)} = {_brief(value)}" for key, value in result)
        return f"{len(result)} pair{'s' * (len(result) > 1)}: {pairs}" if result else "no pairs"
    return _brief(result) if isinstance(result, bytes) else "null"
