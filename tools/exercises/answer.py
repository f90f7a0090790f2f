"""Loads a student's function, calls it on MadKV's behalf, and records its wrong results."""

import ast
import codecs
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from importlib import import_module
from itertools import combinations, product
from pathlib import Path
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any

from madkv.raft.configuration import Member
from tools.exercises.exercise import BadExercise, Exercise, Feedback

TICK_SECONDS = 0.5
CALL_TICKS_MAX = 4
"""A call is aborted after this many watchdog ticks. A process that is suspended or starved gets only one tick for the
whole pause, so load cannot abort a correct answer."""
CALL_ITERATIONS_MAX = 1_000_000
"""A browser has no timer signal. There, a call is aborted after this many iterations of its loops."""
RUN_CPU_SECONDS_MAX = 60.0
"""A simulated run is aborted after this much CPU time. The longest ones take a few seconds."""


class AnswerFailed(BaseException):
    """The student's function is unusable. Not an Exception subclass, so that no replica catches it."""


class EndlessRun(BaseException):
    """A simulated run has exceeded RUN_CPU_SECONDS_MAX."""


def compile_answer(source: bytes, path: str, function: str) -> CodeType:
    """Compile an answer file. Raises AnswerFailed if it is not valid Python, or the function has no `return` yet."""
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as Notepad and PowerShell may save it
        source = source.decode("utf-16", errors="replace").encode()
    if b"\0" in source:
        raise AnswerFailed("line 1: the file contains NUL bytes, as in UTF-16; save it as UTF-8")
    text = source.decode("utf-8-sig", errors="replace")  # a different encoding affects only comments and strings
    try:
        code = compile(text, path, "exec")
    except SyntaxError as error:
        line = error.lineno or 1
        why = error.msg
        if isinstance(error, IndentationError) and any(each.lstrip(" ").startswith("\t") for each in text.splitlines()):
            why += "; the file mixes tabs and spaces, so indent with four spaces throughout"
        elif "U+FFFD" in why:
            why = "a character is not valid UTF-8; save the file as UTF-8"
        raise AnswerFailed(f"line {line}: syntax error: {why}") from None
    definitions = [node for node in ast.parse(text).body if isinstance(node, ast.FunctionDef) and node.name == function]
    if definitions and not any(isinstance(node, ast.Return) for node in ast.walk(definitions[-1])):
        raise AnswerFailed(f"line {definitions[-1].body[-1].lineno}: {function} has no return statement yet")
    return code


class Answer:
    """The student's function for an exercise. Call it only inside `watchdog`."""

    def __init__(self, exercise: Exercise, path: Path) -> None:
        self.exercise = exercise
        self.wrong_results: dict[Feedback, str] = {}
        """For each kind of wrong result, the first call that returned it since the last reset."""
        self._path = str(path)
        self._code = compile_answer(path.read_bytes(), self._path, exercise.function)
        self._function: Callable[..., Any] | None = None
        self._names = [argument.name for argument in exercise.arguments]
        parameters = ", ".join([*self._names, "result"])
        self._checks = [(each, eval(f"lambda {parameters}: {each.when}", {})) for each in exercise.feedback]
        self._call_ticks = 0
        if sys.platform == "emscripten":
            self._limit_iterations()

    def install(self) -> None:
        """Define the function in the module that `Exercise.patch` has changed to call it."""
        module = import_module(self.exercise.file.removesuffix(".py").replace("/", "."))
        setattr(module, self.exercise.function, self)

    def check_examples(self) -> None:
        """Call the function with each of the exercise's examples. Raises AnswerFailed and BadExercise."""
        names = {"product": product, "combinations": combinations, "replica": lambda number: Member(number, b"")}
        try:
            examples = [tuple(each) for each in eval(self.exercise.examples, names)]
        except Exception as error:
            raise BadExercise(f"{self.exercise}: examples: {error}") from None
        if any(len(each) != len(self._names) for each in examples):
            raise BadExercise(f"{self.exercise}: each example must have {len(self._names)} values, one per argument")
        for arguments in examples:
            self(*arguments)

    def __call__(self, *arguments: Any) -> Any:
        """Return the function's result. Raises AnswerFailed if it raises, hangs, or returns the wrong type."""
        self._call_ticks = 0
        result = self._invoke(arguments)
        if type(result).__name__ != self.exercise.returns:
            wanted = "True or False" if self.exercise.returns == "bool" else "an int"
            why = f"{self._format_call(arguments)} returns {_format(result)}, but must return {wanted}"
            raise AnswerFailed(f"line {self._return_line(arguments)}: {why}")
        for feedback, applies in self._checks:
            try:
                if feedback not in self.wrong_results and applies(*arguments, result):
                    self.wrong_results[feedback] = f"{self._format_call(arguments)} returns {result}."
            except Exception as error:
                raise AnswerFailed(f"the exercise's feedback.{feedback.name} is invalid: {error}") from None
        return result

    def _invoke(self, arguments: Sequence[Any]) -> Any:
        if self._function is None:
            names: dict[str, Any] = {"__name__": "answer"}
            self._run(lambda: exec(self._code, names), lambda: "loading the file")
            self._function = names.get(self.exercise.function)
        function = self._function
        if not callable(function):
            raise AnswerFailed(f"line 1: the function {self.exercise.function} is missing")
        # The function may sort or clear a list argument.
        copies = [copy(each) if isinstance(each, list) else each for each in arguments]
        return self._run(lambda: function(*copies), lambda: self._format_call(arguments))

    def _run(self, code: Callable[[], Any], describe: Callable[[], str]) -> Any:
        """Run the student's code, and turn its exceptions into AnswerFailed."""
        try:
            return code()
        except (Exception, SystemExit, _CallTimeout) as error:  # `exit(0)` must not count as a successful check
            lines = [line for frame, line in walk_tb(error.__traceback__) if frame.f_code.co_filename == self._path]
            what = "does not return" if isinstance(error, _CallTimeout) else f"raises {type(error).__name__}: {error}"
            raise AnswerFailed(f"line {lines[-1] if lines else 1}: {describe()} {what}") from None

    @contextmanager
    def watchdog(self) -> Iterator[None]:
        """Abort a call that hangs with AnswerFailed, and the whole block with EndlessRun if it does not finish."""
        if sys.platform == "emscripten":  # The page terminates a worker that reports no progress.
            yield
            return
        deadline = time.process_time() + RUN_CPU_SECONDS_MAX

        def tick(number: int, frame: FrameType | None) -> None:
            while frame is not None and frame.f_code.co_filename != self._path:
                frame = frame.f_back
            if frame is not None:
                self._call_ticks += 1
                if self._call_ticks >= CALL_TICKS_MAX:
                    raise _CallTimeout
            elif time.process_time() > deadline:
                raise EndlessRun

        handler = signal.signal(signal.SIGALRM, tick)
        timer = signal.setitimer(signal.ITIMER_REAL, TICK_SECONDS, TICK_SECONDS)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, *timer)
            signal.signal(signal.SIGALRM, handler)

    def _limit_iterations(self) -> None:
        """Count the jumps in the student's code as ticks. Unlike a trace function, this slows no other code."""

        def count(code: CodeType, source: int, target: int) -> None:
            self._call_ticks += 1
            if self._call_ticks >= CALL_ITERATIONS_MAX:
                raise _CallTimeout

        tool, jump = sys.monitoring.DEBUGGER_ID, sys.monitoring.events.JUMP
        sys.monitoring.use_tool_id(tool, "exercise")
        sys.monitoring.register_callback(tool, jump, count)
        codes = [self._code]
        for code in codes:
            sys.monitoring.set_local_events(tool, code, jump)
            codes += [each for each in code.co_consts if isinstance(each, CodeType)]

    def _return_line(self, arguments: Sequence[Any]) -> int:
        """Return the line at which the function returns for these arguments."""
        lines = [1]

        def trace(frame: FrameType, event: str, argument: Any) -> Any:
            if frame.f_code.co_filename == self._path:
                lines.append(frame.f_lineno)
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            self._invoke(arguments)
        finally:
            sys.settrace(previous)
        return lines[-1]

    def _format_call(self, arguments: Sequence[Any]) -> str:
        pairs = (f"{name}={_format(value)}" for name, value in zip(self._names, arguments, strict=True))
        return f"{self.exercise.function}({', '.join(pairs)})"


class _CallTimeout(BaseException):
    """Raised inside a call that hangs. The student's `except Exception` does not catch it."""


def _format(value: Any) -> str:
    """Format a value, with replicas named as in the traces."""
    if isinstance(value, Member):
        return f"r{value.replica}"
    if isinstance(value, frozenset | set):
        return "{" + ", ".join(sorted(map(_format, value))) + "}"
    return repr(value)
