"""The harness's machines, for tests that start and stop each one themselves, with options of their own."""

from pathlib import Path
from typing import Self

from madkv.model.node_id import NodeId
from tests.processes import STOP_SECONDS_MAX
from tests.waiting import wait_until
from tools.harness.machines import Machines


class NumberedMachines(Machines):
    """Machines 0 to 4, in directories with these names. None is running on entry."""

    ports_min = 4

    def __init__(self, root: Path) -> None:
        super().__init__(root, 5)

    def __enter__(self) -> Self:
        return self

    def directory(self, node: NodeId) -> Path:
        return self.root / str(node.replica)

    def launch(self, number: int, *options: str) -> None:
        """Start a machine with an empty log. A new one joins the store."""
        self.options = options
        self.log(self.machines[number]).unlink(missing_ok=True)
        self.start(self.machines[number])

    def serve(self, number: int, *options: str) -> None:
        self.launch(number, *options)
        wait_until(lambda: "serving on" in self.output(number) or not self.is_running(self.machines[number]), self.said)
        assert "serving on" in self.output(number), self.said()

    def output(self, number: int) -> str:
        return self.log(self.machines[number]).read_text(errors="backslashreplace")

    def signal(self, number: int, signal: int) -> None:
        self.process(self.machines[number]).send_signal(signal)

    def exit_status(self, number: int, seconds: float = STOP_SECONDS_MAX) -> int:
        return self.process(self.machines[number]).wait(seconds)

    def shut_down(self, *numbers: int) -> None:
        """Stop machines in turn. Unlike `terminate`, this never kills one that is slow."""
        for number in numbers:
            self.process(self.machines[number]).terminate()
            self.exit_status(number)
