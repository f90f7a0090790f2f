"""MADKV.GET, MADKV.SETIF and MADKV.WATCH, which give any Redis client versions and watches that resume.

Versions are sent as text, because JavaScript's numbers could not hold all of them.
"""

from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.keyspace import Keyspace
from madkv.gateway.names import HEAD_BYTES, name_of, stored_key, stored_value, value_in
from madkv.gateway.numbers import at_least
from madkv.gateway.resp import Error, Refusal, Reply
from madkv.gateway.values import decode_string, encode_string
from madkv.gateway.view import Session, check_length

WAIT_MS_MAX = 3_600_000


@command("madkv.watch", -4, Kind.KEYSPACE)
async def watch(
    keyspace: Keyspace, session: Session, start: bytes, position: bytes, milliseconds: bytes, *options: bytes
) -> Reply:
    # The fifth field is optional, because programs unpack exactly four.
    with_repeats = [option.lower() for option in options] == [b"withrepeats"]
    if options and not with_repeats:
        raise Error(SYNTAX_ERROR)
    wrong = f"ERR the timeout is 1 to {WAIT_MS_MAX} milliseconds"
    if (wait_ms := at_least(1, milliseconds, wrong)) > WAIT_MS_MAX:
        raise Error(wrong)
    if len(name_of(session.prefix, start)) > HEAD_BYTES:
        raise Refusal(f"a watched prefix has at most {HEAD_BYTES} bytes, including that of the database")
    return await keyspace.polls.poll(session, start, position, wait_ms / 1000, with_repeats)


@command("madkv.get", 2, Kind.KEYSPACE)
async def get(keyspace: Keyspace, session: Session, key: bytes) -> Reply:
    executor, name = keyspace.executor, name_of(session.prefix, key)
    stored, version = await executor.limit(executor.store.get_versioned(stored_key(name)))
    return [decode_string(value_in(stored, name)), b"%d" % version]


@command("madkv.setif", 4, Kind.KEYSPACE)
async def set_if(keyspace: Keyspace, session: Session, key: bytes, value: bytes, version: bytes) -> Reply:
    executor, name = keyspace.executor, name_of(session.prefix, key)
    expected = at_least(0, version, "ERR a version is an integer from MADKV.GET, or 0 for a missing key")
    check_length(len(stored := stored_value(name, encode_string(value))))
    new = await executor.limit(executor.store.put_if(stored_key(name), stored, version=expected))
    return None if new is None else b"%d" % new
