"""The options and entry point of `twistd madkv-start`."""

import atexit
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs
from twisted.application.service import IService

from madkv.cli import start_options
from madkv.machine.command_line import why_wait
from madkv.machine.options import StartOptions
from madkv.machine.start import MachineService
from madkv.runtime.logs import LEVEL, log_file_of, twistd_options
from madkv.tap.daemon import Daemon
from madkv.tap.options import DaemonOptions


class Options(DaemonOptions):
    """The arguments of `madkv start`."""

    program = "madkv-start"

    def parseOptions(self, options: Sequence[str] | None = None) -> None:
        """Leave all arguments to the parser of `madkv start`, which also answers --help."""
        super().parseOptions(["--", *(sys.argv[1:] if options is None else options)])

    def parseArgs(self, *words: str) -> None:
        """Parse the arguments. Exit if they are invalid."""
        machine = StartOptions.of(start_options(f"twistd {self.program}", words))
        self["log-level"] = machine.log_level or LEVEL
        self["log-format"] = machine.log_format
        self["machine"] = under_twistd(machine, self)
        if machine.prepare and self.parent is not None:
            self.parent["nodaemon"] = True  # Its caller needs the exit, and the status.

    def why_wait(self) -> str:
        """Return what a restarting machine still lacks of its network."""
        return why_wait(self["machine"])


def under_twistd(machine: StartOptions, options: DaemonOptions) -> StartOptions:
    """Add what follows from twistd's own options. A daemon may change its directory, so the paths become absolute."""
    twistd = twistd_options(options)
    log_file = log_file_of(twistd)
    return attrs.evolve(
        machine,
        dir=Path(twistd.get("rundir", "."), machine.dir).absolute(),
        log_format=options["log-format"],
        log_level=options["log-level"],
        log_file=str(Path(log_file).absolute()) if log_file else None,
    )


def makeService(options: DaemonOptions) -> IService:
    """Return the process of the machine in `options["machine"]`, without opening any file or port."""
    process = Daemon(options, "machine")
    user, log_file = twistd_options(options).get("uid"), options["machine"].log_file
    if user is not None and os.geteuid() == 0 and log_file is not None and os.path.isfile(log_file):
        os.chown(log_file, user, -1, follow_symlinks=False)  # The processes of partitions open it as that user.
    MachineService(options["machine"], process, process.report_start).setServiceParent(process)

    @atexit.register
    def exit_with_status() -> None:  # twistd offers no other way to set it
        if process.status:
            process.exit_now(process.status)

    return process
