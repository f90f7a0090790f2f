"""Runs scripts in Lua 5.1, and converts between its values and replies. `sandbox.lua` is their environment.

The sandbox guards against mistakes, not against attackers: one slow call of a library function cannot be interrupted.
"""

import re
from collections.abc import Callable
from functools import partial
from hashlib import sha1
from itertools import count, takewhile
from pathlib import Path
from typing import Any, NoReturn

from lupa import lua51

from madkv.gateway.commands.table import WRONG_ARITY, Kind, look_up, run_call
from madkv.gateway.limits import SCRIPT_MEMORY_BYTES_MAX, SCRIPT_SECONDS_MAX
from madkv.gateway.numbers import INTEGER_MAX, INTEGER_MIN
from madkv.gateway.replay import Random
from madkv.gateway.resp import (
    NULL_ARRAY,
    WORD_OVERHEAD_BYTES,
    BigNumber,
    Entries,
    Error,
    Members,
    Pairs,
    Refusal,
    Reply,
    Verbatim,
    as_bytes,
    as_text,
    check_reply_size,
    flattened,
)
from madkv.gateway.unsupported import COMMAND_NAMES, LUA_NAMES, NOT_IN_SCRIPTS, UnsupportedInScript
from madkv.gateway.view import Script, View
from madkv.limits import KIB, MIB
from madkv.system.small_files import read_bytes

DEPTH_MAX = 100
"""How deep the tables of a result may be nested. A table can contain itself."""
LOG_LINES_MAX, LOG_LINE_BYTES_MAX = 100, KIB
UNSUPPORTED_NAMES_MAX, NAME_BYTES_MAX = 16, 64
GARBAGE_BYTES = 4 * MIB
"""How much a run may add to Lua's memory before it is collected at once."""
UNKNOWN_COMMAND = "Unknown Redis command called from script"
FORBIDDEN_COMMAND = "This Redis command is not allowed from script"
_LUA_FILES = "sandbox.lua", "cjson.lua"
_LIMITS = {b"time": f"{SCRIPT_SECONDS_MAX} s of CPU time", b"memory": f"{SCRIPT_MEMORY_BYTES_MAX // MIB} MiB of memory"}


def _exceeded(limit: bytes) -> Refusal:
    return Refusal(f"the script needs more than {_LIMITS[limit]}; nothing was written")


def _deny_attribute(*_: object) -> NoReturn:
    raise AttributeError("scripts cannot use Python objects")


class Sandbox:
    """An interpreter that runs one script at a time."""

    _view: View
    _script: Script

    def __init__(self) -> None:
        self._lua: Any = lua51.LuaRuntime(
            encoding=None, register_eval=False, register_builtins=False, attribute_filter=_deny_attribute, max_memory=0
        )
        self._memory_max = 0
        self._argument_bytes = 0
        self._result_bytes = 0
        self._log_lines = 0
        self._seeded: Random | None = None  # the generator of `math.random`, once the script has seeded it
        # What the script has asked for in vain, each with a text that the resulting error contains.
        self._unsupported: dict[str, str] = {}
        self._last_command: bytes | None = b""  # None if a call of cjson has failed since
        self._failure: Exception | None = None
        functions: list[Callable[..., object]] = [
            self._command,
            _sha1hex,
            self._log,
            self._next_random,
            self._seed_random,
            self._note_undefined,
            self._line_of_cjson_call,
        ]
        sandbox, cjson = (self._lua.compile(read_bytes(Path(__file__).with_name(name))) for name in _LUA_FILES)
        self._compile, self._run = sandbox(cjson, SCRIPT_SECONDS_MAX, *map(self._callback, functions))

    def compile(self, source: bytes) -> object:
        """Return a script's function. Raises Error."""
        function, why = self._compile(source)
        if function is None:
            raise Error(f"ERR Error compiling script (new function): {as_text(why)}")
        return function

    def run(self, view: View, script: Script, keys: tuple[bytes, ...], arguments: tuple[bytes, ...]) -> Reply:
        """Run a script on a view, and return its reply or Error. Raises Refusal if its writes must not take effect."""
        lua = self._lua
        self._view, self._script, self._failure, self._seeded = view, script, None, None
        self._argument_bytes = self._result_bytes = self._log_lines = 0
        self._unsupported = {}
        tables = lua.table(*keys), lua.table(*arguments)
        used_bytes = lua.get_memory_used()
        self._memory_max = used_bytes + SCRIPT_MEMORY_BYTES_MAX
        lua.set_max_memory(self._memory_max)
        try:
            stop_reason, line, result = self._run(script.function, *tables)
        except lua51.LuaMemoryError:
            stop_reason = b"memory"
        finally:
            lua.set_max_memory(0)
            del self._view
        if lua.get_memory_used() > used_bytes + GARBAGE_BYTES:
            lua.gccollect()
        if stop_reason is not None:
            raise self._failure or _exceeded(stop_reason)
        if line is None:
            reply = self._from_lua(result, 0)
        else:
            where = f"script: {script.digest.decode()}, on @user_script:{line or self._line_of_tail_call()}."
            reply = Error(f"{as_text(result)} {where}")
        if isinstance(reply, Error):
            self._refuse_if_unsupported(str(reply))
        view.unsupported += self._unsupported
        return reply

    def _refuse_if_unsupported(self, error: str) -> None:
        """Raise UnsupportedInScript if the script's error stems from something that the gateway lacks.

        After other errors, the script's earlier writes stay, as in Redis. But its author could not expect this one.
        """
        if names := [name for name, symptom in self._unsupported.items() if symptom in error]:
            # A name with a dot is the command of a module. For a misspelt command, Redis's own error says it all.
            if any(name in COMMAND_NAMES or name in LUA_NAMES or "." in name for name in names):
                error = f"UNSUPPORTED scripts cannot use {', '.join(names)} in MadKV; nothing was written: {error}"
            raise UnsupportedInScript(error, names)

    def _line_of_tail_call(self) -> int:
        """Find the failed `return redis.call(...)` or `return cjson...` in the source, by the last call."""
        source, command = self._script.source, self._last_command
        for call in (b"cjson" if command is None else rb"redis\.call\W+%b\b" % re.escape(command), b"redis"):
            if found := re.search(rb"\breturn\s+" + call, source, re.IGNORECASE):
                return source.count(b"\n", 0, found.start()) + 1
        return 1

    # --- What scripts call --------------------------------------------------------------------------------------------

    def _callback(self, function: Callable[..., Reply]) -> Callable[..., object]:
        """Wrap a function for Lua. After an exception other than Error it returns nil, which stops the script."""

        def callback(*arguments: object) -> object:
            try:
                try:
                    reply = function(*arguments)
                except Error as error:
                    reply = error.with_traceback(None)
                return int(reply) if isinstance(reply, int) else self._allocate(reply)
            except Exception as error:
                self._failure = error
                return None

        return callback

    def _allocate(self, reply: Reply) -> object:
        """Convert a reply to a Lua value, and raise Refusal if that exceeds the script's memory limit.

        Lua's own limit is off meanwhile. Lua enforces it with a `longjmp`, which must not unwind through Python's
        frames.
        """
        self._lua.set_max_memory(0)
        value = self._to_lua(reply)
        if self._lua.get_memory_used() + KIB + (len(value) if isinstance(value, bytes) else 0) > self._memory_max:
            raise _exceeded(b"memory")
        self._lua.set_max_memory(self._memory_max)
        return value

    def _command(self, *arguments: Any) -> Reply:
        if not arguments:
            raise Error("ERR Please specify at least one argument for this redis lib call")
        if not {bytes, int, float}.issuperset(map(type, arguments)):
            raise Error("ERR Lua redis lib command arguments must be strings or integers")
        words = [each if isinstance(each, bytes) else b"%.17g" % each for each in arguments]
        self._last_command = words[0][:KIB]
        # Hashes, sets and lists keep these arguments in Python's memory, which Lua's limit does not cover.
        self._argument_bytes += sum(map(len, words)) + WORD_OVERHEAD_BYTES * len(words)
        if self._argument_bytes > SCRIPT_MEMORY_BYTES_MAX:
            raise _exceeded(b"memory")
        try:
            call = look_up(words)
        except Error as error:
            if str(error).startswith(WRONG_ARITY):
                raise Error("ERR Wrong number of args calling Redis command from script") from None
            self._note_unsupported(words[0].lower(), UNKNOWN_COMMAND)
            raise Error(f"ERR {UNKNOWN_COMMAND}") from None
        if call[0].kind not in (Kind.READ, Kind.INSPECT, Kind.WRITE):
            if call[0].name in NOT_IN_SCRIPTS:
                self._note_unsupported(words[0].lower(), FORBIDDEN_COMMAND)
            raise Error(f"ERR {FORBIDDEN_COMMAND}")
        if call[0].kind is Kind.WRITE and not self._script.may_write:
            raise Error("ERR Write commands are not allowed from read-only scripts.")
        return run_call(self._view, call)

    def _note_unsupported(self, name: bytes, symptom: str) -> None:
        self._unsupported[as_text(name[:NAME_BYTES_MAX])] = symptom
        if len(self._unsupported) > UNSUPPORTED_NAMES_MAX:
            del self._unsupported[next(iter(self._unsupported))]

    def _note_undefined(self, name: bytes, symptom: bytes) -> bool:
        if as_text(name) in LUA_NAMES:
            self._note_unsupported(name, as_text(symptom))
        return True

    def _line_of_cjson_call(self) -> int:
        self._last_command = None
        return self._line_of_tail_call()

    def _log(self, level: int, message: bytes) -> bool:
        self._log_lines += 1
        if self._log_lines <= LOG_LINES_MAX:
            self._view.log.append((level, message[:LOG_LINE_BYTES_MAX]))
        return True

    def _next_random(self) -> int:
        return (self._seeded or self._view.random).next()

    def _seed_random(self, seed: float) -> bool:
        self._seeded = Random.from_seed(seed if isinstance(seed, int) else 0)
        return True

    # --- Conversions --------------------------------------------------------------------------------------------------

    def _to_lua(self, reply: Reply) -> object:
        """Convert a reply as if it had been sent in RESP2."""
        if isinstance(reply, bytes):
            return reply[4:] if isinstance(reply, Verbatim) else reply
        if isinstance(reply, int):
            return int(reply)
        if reply is None or reply is NULL_ARRAY:
            return False
        if isinstance(reply, float):
            return b"%.17g" % reply
        if isinstance(reply, (str, Error)):
            return self._lua.table_from({b"ok" if isinstance(reply, str) else b"err": as_bytes(reply)})
        if isinstance(reply, (dict, Pairs)):
            reply = flattened(reply.items() if isinstance(reply, dict) else reply)
        return self._lua.table(*map(self._to_lua, reply))

    def _from_lua(self, value: Any, depth: int) -> Reply:
        """Convert a script's result. This calls no metamethod, which would run without the limits."""
        if isinstance(value, bytes):
            return value
        if isinstance(value, (int, float)) and value is not False:
            return int(value) if INTEGER_MIN <= value <= INTEGER_MAX else INTEGER_MIN
        if lua51.lua_type(value) != "table":
            return None
        if depth == DEPTH_MAX:
            return Error("ERR reached lua stack limit")
        fields = self._fields(value)
        if isinstance(text := fields.get(b"err"), bytes):
            return Error(as_text(text))
        if isinstance(text := fields.get(b"ok"), bytes):
            return as_text(text)
        if isinstance(number := fields.get(b"double"), (int, float)) and not isinstance(number, bool):
            return float(number)
        if isinstance(text := fields.get(b"big_number"), bytes):
            return BigNumber(as_bytes(as_text(text)))
        match self._fields(fields.get(b"verbatim_string")):
            case {b"format": bytes(text_format), b"string": bytes(text)}:
                return Verbatim(text_format[:3].ljust(3) + b":" + text)
        convert = partial(self._from_lua, depth=depth + 1)
        if lua51.lua_type(table := fields.get(b"map")) == "table":
            return Entries((convert(key), convert(each)) for key, each in self._fields(table).items())
        if lua51.lua_type(table := fields.get(b"set")) == "table":
            return Members(map(convert, self._fields(table)))
        return [convert(fields[index]) for index in takewhile(fields.__contains__, count(1))]

    def _fields(self, value: Any) -> dict[Any, Any]:
        """Return the contents of a table, or nothing for any other value.

        They count towards the size of the reply, because a few tables that contain each other expand without bound.
        """
        fields = {}
        for key, each in value.items() if lua51.lua_type(value) == "table" else ():
            fields[key] = each
            self._result_bytes += WORD_OVERHEAD_BYTES + sum([len(it) for it in (key, each) if isinstance(it, bytes)])
            check_reply_size(self._result_bytes)
        return fields


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()
