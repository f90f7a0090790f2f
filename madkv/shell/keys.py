"""The commands for single keys, `madkv list`, and the exit statuses that they share with `export` and `import`."""

import os
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Coroutine, Iterator
from functools import partial, wraps
from typing import Any, BinaryIO, TypeVar

from madkv.client.blocking import BlockingClient
from madkv.client.coordination.operations import delete_range
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.core.detours import FROM_HERE
from madkv.client.core.inflight import CallsInFlight
from madkv.client.io.fast_path import FastPath
from madkv.errors import ClusterUnreachable, InternalError, InvalidArgument, MadKVError, OutcomeUnknown, TimedOut
from madkv.host.console import clear_progress, fail, show_progress, tell
from madkv.limits import VALUE_BYTES_MAX
from madkv.model.arguments import check_key, range_of
from madkv.model.wording import counted
from madkv.shell.jsonl import format_line
from madkv.shell.terminal import CANONICAL_BYTES_MAX, TRUNCATED
from madkv.shell.words import parse_ttl, show, show_field, show_text, show_ttl
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.pages import PageRange
from madkv.wire.transactions import decode_deleted
from madkv.wire.ttls import WITH_TTLS, take_ttls
from madkv.wire.writes import DELETE

DONE, UNMET, REFUSED, UNREACHABLE, OUTCOME_UNKNOWN = range(5)
OUTPUT_CLOSED = 141
"""The status of a program that SIGPIPE has killed."""
CHUNK_BYTES = 1 << 18
DELETES_AT_ONCE = 1000

T = TypeVar("T")
_Page = tuple[list[codec.Pair], list[int], PageRange | None]


def command(work: Callable[[Namespace, BlockingClient, BinaryIO], int]) -> Callable[[Namespace], int]:
    """Give a command its client and its stdout, and turn its errors into a message and an exit status."""

    @wraps(work)
    def run(options: Namespace) -> int:
        # If stdout is closed, the next socket gets its descriptor, and the output would be sent to the store.
        if sys.stdout is None:
            return fail(options.command, "stdout must be open", REFUSED)
        try:
            with (
                BlockingClient(
                    options.server,
                    managers=options.managers,
                    notice=notice,
                    timeout=options.timeout or None,
                ) as client,
                open(1, "wb", closefd=False) as output,  # under PYTHONUNBUFFERED, sys.stdout.buffer has short writes
            ):
                return work(options, client, output)
        except BrokenPipeError:
            return OUTPUT_CLOSED
        except (OutcomeUnknown, InternalError) as error:
            return fail(options.command, _with_advice(error), OUTCOME_UNKNOWN)
        except (TimedOut, ClusterUnreachable) as error:
            return fail(options.command, _with_advice(error), UNREACHABLE)
        except (MadKVError, OSError) as error:
            return fail(options.command, error, REFUSED)

    return run


def _with_advice(error: MadKVError) -> str:
    advice = "see `madkv status`"
    return f"{error}; {advice}" if isinstance(error, TimedOut) and advice not in str(error) else str(error)


def notice(text: str) -> None:
    """In a terminal, say what the command is waiting for. Elsewhere, only the timeout's message gives the reason.

    The exception is a port that is not published, because waiting rarely helps then.
    """
    if os.isatty(2) or FROM_HERE in text:
        tell(f"madkv: {text}")


def run_long(client: BlockingClient, work: Callable[[CallsInFlight, Callable[[], None]], Coroutine[Any, Any, T]]) -> T:
    """Run `work(calls, extend)`, whose duration grows with the data. `extend()` restarts the client's timeout."""

    def run(path: FastPath) -> T:
        def extend() -> None:
            if client._timeout is not None:
                path.loop.deadline = time.monotonic() + client._timeout

        return path.run(work(path.calls, extend))

    return client._call(run)


def stdin_chunks() -> Iterator[bytes]:
    """Iterate over stdin. Unlike a buffered read, this fails on a non-blocking pipe instead of ending early."""
    if sys.stdin is None:
        raise InvalidArgument("stdin must be open")
    chunks = iter(partial(os.read, 0, CHUNK_BYTES), b"")
    if not os.isatty(0):
        return chunks
    tell(f"madkv: reading from the terminal; {'Ctrl-Z' if os.name == 'nt' else 'Ctrl-D'} ends the input")
    lines = list(chunks)  # after an early error, the user's shell would execute the rest of a paste
    if any(len(line) >= CANONICAL_BYTES_MAX for line in lines):
        raise InvalidArgument(TRUNCATED)
    return iter(lines)


@command
def put(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv put`."""
    key = check_key(options.key)
    if options.value == b"-" and not options.has_double_dash:  # For `import` and `restore`, a dash means stdin.
        raise InvalidArgument("to store stdin, omit VALUE; to store a dash, write -- before it")
    value = _read_value() if options.value is None else options.value
    if not options.if_absent:
        client.put(key, value, options.seconds)
    elif not client.compare_and_swap(key, None, value, options.seconds):
        return fail("put", f"the key {show(key)} exists already", UNMET)
    return DONE


def _read_value() -> bytes:
    value = bytearray()
    for chunk in stdin_chunks():
        value += chunk
        if len(value) > VALUE_BYTES_MAX:
            raise InvalidArgument(f"a value has at most {VALUE_BYTES_MAX:,} bytes; stdin has more")
    return bytes(value)


@command
def get(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv get`."""
    value = client.get(options.key)
    if value is None:
        return _missing(options)
    output.write(f"{show_text(value)}\n".encode() if output.isatty() else value)
    return DONE


def _missing(options: Namespace) -> int:
    return fail(options.command, f"the key {show(options.key)} does not exist", UNMET)


@command
def ttl(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv ttl`."""
    info = client.key_info(options.key)
    if not info.exists:
        return _missing(options)
    output.write(f"{show_ttl(info.seconds_left, info.is_leased)}\n".encode())
    return DONE


@command
def expire(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv expire`."""
    try:
        seconds = parse_ttl(os.fsdecode(options.seconds))
    except ValueError:
        raise InvalidArgument(f"SECONDS must be a number, or none; it is {show(options.seconds)}") from None
    return DONE if client.expire(options.key, seconds) else _missing(options)


@command
def increment(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv increment`."""
    try:
        number = 1 if options.number is None else int(options.number)
    except ValueError:
        raise InvalidArgument(f"NUMBER must be an integer; it is {show(options.number)}") from None
    output.write(b"%d\n" % client.add(options.key, number, options.seconds))
    return DONE


@command
def delete(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv delete`."""
    if options.keys:
        keys, existed = list(map(check_key, options.keys)), list[bool]()
        try:
            run_long(client, partial(_delete_keys, keys, existed))
        except MadKVError as error:
            if not any(existed):
                raise
            raise OutcomeUnknown(f"{error}; at least {sum(existed):,} of the keys were deleted") from None
        count = sum(existed)
    elif options.all:
        count = delete_with_progress(client, start=b"")
    elif options.prefix:
        count = delete_with_progress(client, prefix=options.prefix)
    else:  # most likely an unset shell variable
        raise InvalidArgument("--prefix is empty; to delete every key, use --all")
    output.write(b"%d\n" % count)
    return DONE


async def _delete_keys(
    keys: list[bytes], existed: list[bool], calls: CallsInFlight, extend: Callable[[], None]
) -> None:
    """Delete keys concurrently. `existed` gets the outcome of each deletion that has finished, even if others fail."""
    errors: list[MadKVError] = []

    async def delete_one(key: bytes) -> None:
        try:
            existed.append(bool(await calls.execute_write(DELETE, key)))
        except MadKVError as error:  # The other deletions go on, so that their outcomes become known.
            errors.append(error)

    for at in range(0, len(keys), DELETES_AT_ONCE):
        extend()
        await calls.driver.gather([delete_one(key) for key in keys[at : at + DELETES_AT_ONCE]])
        if errors:
            raise next((error for error in errors if isinstance(error, OutcomeUnknown)), errors[0])


def delete_with_progress(
    client: BlockingClient, start: bytes | None = None, end: bytes | None = None, prefix: bytes | None = None
) -> int:
    """Like `client.delete_range`, with a timeout for each batch. It shows no share: a count would read all pairs."""

    async def work(calls: CallsInFlight, extend: Callable[[], None]) -> int:
        class Ops(StoreOps):
            deleted = 0

            async def write(self, kind: int, key: bytes, value: bytes) -> Any:
                extend()
                outcome = await super().write(kind, key, value)
                self.deleted += decode_deleted(outcome)[0]
                show_progress(f"deleted {counted(self.deleted, 'pair')}")
                return outcome

        return await delete_range(Ops(calls), start, end, prefix)

    try:
        return run_long(client, work)
    finally:
        clear_progress()


@command
def list_keys(options: Namespace, client: BlockingClient, output: BinaryIO) -> int:
    """Implement `madkv list`."""
    omitted = 0
    for key, value, ttl_ms in pairs_with_ttls(client, options.prefix, keys_only=not options.values):
        if options.json:
            output.write(format_line(key, value if options.values else None, ttl_ms))
            continue
        fields = (key, value) if options.values else (key,)
        if not options.null:
            output.write("\t".join(map(show_field, fields)).encode() + b"\n")
        elif any(0 in field for field in fields):  # `xargs -0 madkv delete` would take its parts for other keys
            omitted += 1
        else:
            output.write(b"\0".join(fields) + b"\0")
    if omitted:
        what = "keys or values" if options.values else "keys"
        raise InvalidArgument(f"-0 cannot print {what} that contain NUL, and left out {omitted:,}: use --json")
    return DONE


def pairs_with_ttls(
    client: BlockingClient, prefix: bytes, *, keys_only: bool = False
) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield pairs page by page, each with its TTL in ms."""
    remaining: PageRange | None = PageRange(*range_of(None, None, prefix), keys_only=keys_only)
    while remaining is not None:
        pairs, ttls, remaining = client._call(lambda path, rest: path.run(read_page(path.calls, rest)), remaining)
        for (key, value), ttl_ms in zip(pairs, ttls, strict=True):
            yield key, value, ttl_ms


async def read_page(calls: CallsInFlight, remaining: PageRange) -> _Page:
    """Read pairs together with their TTLs. With a separate call, a key that expires in between would look permanent."""

    def take(answer: Box) -> _Page:
        pairs, rest = remaining.take(answer)
        return pairs, take_ttls(answer, len(pairs)), rest

    return await calls.read(codec.PAGE, remaining.first_key, remaining.request() + WITH_TTLS, take)
