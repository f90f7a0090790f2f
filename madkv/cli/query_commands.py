"""The subcommands that examine a running store: `top`, `du`, `holder` and `compare`. See `madkv.operate`."""

import argparse
import os

from madkv.cli.options import Commands, add_command, add_managers
from madkv.limits import SAMPLE_ROWS_MAX, SAMPLE_SECONDS_MAX

_STATUSES = "0 shown; 1 failed, with the reason on stderr; 2 no manager responds, or an argument is invalid"


def add_commands(commands: Commands) -> None:
    """Declare the subcommands of this module."""
    for declare in _top, _du, _holder, _compare:
        command = declare(commands)
        add_managers(command)
        command.add_argument("--json", action="store_true", help="print one JSON object")


def _top(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "top",
        "operate.top:top managers seconds limit key json",
        "show the programs and keys with the most calls",
        "The servers count calls by key only while this command runs. A page of a scan, or a response to a watch, is "
        "one read of the range's first key, and a range delete is one write of it. A write counts only if it takes "
        "effect, unlike an aborted transaction, a failed compare-and-swap or the delete of a missing key. A "
        "transaction is one write of its program in each partition that it changes, and one of each key that it "
        "changes. Granting, renewing or releasing a lease is a write of no key. Each server tracks up to 4,096 keys "
        "and forgets the rarest, so the rates of rare keys may be too low.",
        _STATUSES,
    )
    command.add_argument(
        "--seconds", type=float, default=3.0, help=f"how long to sample, at most {SAMPLE_SECONDS_MAX}; default: 3"
    )
    command.add_argument(
        "--limit",
        type=int,
        default=10,
        metavar="N",
        help=f"how many programs and keys to show, at most {SAMPLE_ROWS_MAX}; default: %(default)s",
    )
    command.add_argument("--key", type=os.fsencode, help="show who calls this key, by program and address")
    return command


def _du(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "du",
        "operate.usage:du managers prefix separator depth limit json",
        "show the number and size of the pairs by prefix, the largest first",
        "The leaders read all these pairs, a page at a time, so the sums are not those of one moment. Each pair is in "
        "one row; a key with fewer parts than --depth counts under the longest prefix that it has.",
        _STATUSES,
    )
    command.add_argument(
        "prefix", type=os.fsencode, nargs="?", default="", metavar="PREFIX", help="only keys with this prefix"
    )
    command.add_argument(
        "--separator", type=os.fsencode, default="/", metavar="S", help="what ends a part of a key; default: /"
    )
    command.add_argument(
        "--depth", type=int, default=1, metavar="N", help="how many parts after PREFIX to tell apart; default: 1"
    )
    command.add_argument("--limit", type=int, default=20, metavar="N", help="how many prefixes to show; default: 20")
    return command


def _holder(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "holder",
        "operate.holder:holder managers key json",
        "show who holds a lock or a semaphore, and who waits",
        "Each has its program, its address and its value. The text lists the first ten holders and waiters, and --json "
        "all. The command also shows the lease of any other leased key. The address is that of the last renewal, as "
        "the server sees it. A new leader learns it at the next renewal.",
        "0 it has a holder; 1 it is free, or not a lock; 2 failed, with the reason on stderr",
    )
    command.add_argument("key", type=os.fsencode, metavar="KEY", help="the name of the lock or the semaphore")
    return command


def _compare(commands: Commands) -> argparse.ArgumentParser:
    return add_command(
        commands,
        "compare",
        "operate.compare:compare managers json",
        "check that all replicas of a running store hold the same intact pairs",
        "Every replica reads all its pairs. A machine then rebuilds one that is damaged, or differs from a majority.",
        "0 all are equal; 1 a replica is damaged or differs; 2 not all could be compared",
    )
