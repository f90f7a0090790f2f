"""An exercise definition: the task, the answer template, the feedback, and the expression that the answer replaces."""

import ast
import re
import tomllib
from pathlib import Path
from textwrap import fill

import attrs

HERE = Path(__file__).resolve().parent
WIDTH = 88
KINDS: dict[str, tuple[type[ast.expr], ...]] = {"bool": (ast.Compare, ast.BoolOp), "int": (ast.Call,)}
"""The kinds of expression that an answer can replace, by its return type."""


class BadExercise(Exception):
    """An exercise definition is invalid."""


def _normalize(code: str) -> str:
    """Return an expression as `ast.unparse` formats it. Raises SyntaxError."""
    return ast.unparse(ast.parse(code.strip(), mode="eval"))


@attrs.frozen
class Argument:
    """An argument of the student's function. `code` is the expression that MadKV passes for it."""

    name: str
    text: str
    code: str = attrs.field(converter=_normalize)


@attrs.frozen
class Feedback:
    """One kind of wrong result. `when` is a condition on the arguments and `result`; `text` explains the harm."""

    name: str
    when: str = attrs.field(converter=_normalize)
    text: str


@attrs.frozen
class Rule:
    """MadKV's own implementation of a rule: its line number, its source text, and its byte offsets in the file."""

    line: int
    code: str
    begin: int
    end: int


@attrs.frozen
class Exercise:
    """One exercise, as defined by its TOML file. The package's docstring describes the fields."""

    number: int
    name: str
    title: str
    section: str
    task: str
    function: str
    returns: str = attrs.field(validator=attrs.validators.in_(tuple(KINDS)))
    result: str
    file: str
    inside: str
    arguments: tuple[Argument, ...]
    scenes: tuple[str, ...]
    feedback: tuple[Feedback, ...]
    examples: str = attrs.field(default="()", converter=_normalize)

    @classmethod
    def load(cls, path: Path) -> "Exercise":
        """Read an exercise from a file such as `01-one-vote.toml`. Raises BadExercise."""
        number, _, name = path.stem.partition("-")
        try:
            values = tomllib.loads(path.read_text(encoding="utf-8"))
            arguments = tuple(Argument(name, **about) for name, about in values.pop("arguments", {}).items())
            feedback = tuple(Feedback(name, **about) for name, about in values.pop("feedback", {}).items())
            scenes = tuple(values.pop("scenes", ()))
            return cls(int(number), name, arguments=arguments, scenes=scenes, feedback=feedback, **values)
        except (SyntaxError, TypeError, ValueError) as error:
            raise BadExercise(f"{path.name}: {error.args[0]}") from None

    def __str__(self) -> str:
        return f"{self.number:02}-{self.name}"

    @property
    def signature(self) -> str:
        """The first line of the student's function."""
        return f"def {self.function}({', '.join(argument.name for argument in self.arguments)}) -> {self.returns}:"

    @property
    def template(self) -> str:
        """The initial answer file: the task, and a function without a body."""
        paragraphs = [fill(each, WIDTH) for each in self.task.strip().split("\n\n")]
        about = [
            fill(f"{argument.name}: {argument.text}", WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 8)
            for argument in self.arguments
        ]
        return "\n".join(
            [
                f'"""Exercise {self.number}: {self.title} (Raft paper, {self.section})',
                "",
                "\n\n".join(paragraphs),
                "",
                f"To check your answer: ./justw sim::exercise {self.number}",
                '"""',
                "",
                "",
                self.signature,
                fill(f'"""Return {self.result}', WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 4),
                "",
                *about,
                '    """',
                "    ...",
                "",
            ]
        )

    def rule_in(self, source: str) -> Rule:
        """Find MadKV's own rule in the source of its file: the shortest expression that contains all arguments.

        Raises BadExercise if there is none.
        """
        codes = {argument.code for argument in self.arguments}
        found = [
            node
            for function in ast.walk(ast.parse(source))
            if isinstance(function, ast.FunctionDef) and function.name == self.inside
            for node in ast.walk(function)
            if isinstance(node, KINDS[self.returns])
            and codes <= {ast.unparse(each) for each in ast.walk(node) if isinstance(each, ast.expr)}
        ]
        if not found:
            raise BadExercise(f"{self}: {self.inside} in {self.file} has no expression with all arguments")
        node = min(found, key=lambda node: len(ast.unparse(node)))
        assert node.end_lineno is not None and node.end_col_offset is not None
        starts = [0, *(line.end() for line in re.finditer(rb"\n", source.encode()))]
        begin, end = starts[node.lineno - 1] + node.col_offset, starts[node.end_lineno - 1] + node.end_col_offset
        return Rule(node.lineno, ast.unparse(node), begin, end)

    def comparison(self, rule: Rule) -> str:
        """Return the lines that follow an accepted answer."""
        return f"Compare it with MadKV's own code, {self.file}, line {rule.line}:\n    {rule.code}"

    def patch(self, copy: Path) -> Rule:
        """Replace the rule with a call to the student's function, in a copy of MadKV. Return the rule."""
        path = copy / self.file
        source = path.read_bytes()
        rule = self.rule_in(source.decode())
        call = f"{self.function}({', '.join(argument.code for argument in self.arguments)})"
        path.write_bytes(source[: rule.begin] + call.encode() + source[rule.end :])
        return rule


def exercises() -> list[Exercise]:
    """Return all exercises, ordered by number."""
    return [Exercise.load(path) for path in sorted(HERE.glob("*.toml"))]
