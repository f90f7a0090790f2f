"""EVAL, EVALSHA and SCRIPT. A script is one more function on a view, so it runs again until it has all its keys.

The first run finds every key absent, so the gateway needs the right to read the keys that the script would use then.
"""

from hashlib import sha1
from typing import TYPE_CHECKING

from madkv.gateway.commands.session import is_flush_mode
from madkv.gateway.commands.table import Kind, command
from madkv.gateway.limits import SCRIPT_BYTES_MAX, SCRIPTS_MAX
from madkv.gateway.numbers import integer
from madkv.gateway.resp import Error, Reply, as_text
from madkv.gateway.view import FEW_KEYS, Script, View
from madkv.model.advice import missing_package

if TYPE_CHECKING:
    from madkv.gateway.commands.lua import Sandbox

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."
_FLAGS = b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"
"""The flags of a shebang. All but the first concern states that a gateway is never in."""


class ScriptCache:
    """The scripts that EVALSHA knows. Commands change it only through their view, whose run may be discarded."""

    def __init__(self) -> None:
        self._scripts: dict[bytes, Script] = {}  # least recently used first
        self._sandbox: Sandbox | None = None

    @property
    def sandbox(self) -> "Sandbox":
        """The Lua interpreter. Raises Error if it is not installed."""
        if self._sandbox is None:
            try:
                from madkv.gateway.commands.lua import Sandbox
            except ModuleNotFoundError:
                raise Error(f"UNSUPPORTED Lua scripts: {missing_package('lupa', 'gateway')}") from None
            self._sandbox = Sandbox()
        return self._sandbox

    def find(self, view: View, digest: bytes) -> Script | None:
        """Return a script, if the commands of this view know it."""
        return view.used_scripts.get(digest) or (None if view.flushes_scripts else self._scripts.get(digest))

    def update(self, view: View) -> None:
        """Apply the changes of a run that has taken effect."""
        if view.flushes_scripts:
            self._scripts.clear()
        for digest, script in view.used_scripts.items():
            self._scripts.pop(digest, None)
            self._scripts[digest] = script
            if len(self._scripts) > SCRIPTS_MAX:
                del self._scripts[next(iter(self._scripts))]


def _load(view: View, source: bytes) -> Script:
    digest = sha1(source, usedforsecurity=False).hexdigest().encode()
    script: Script | None = view.scripts.find(view, digest)
    if script is None:
        if len(source) > SCRIPT_BYTES_MAX:
            raise Error(f"REFUSED a script has at most {SCRIPT_BYTES_MAX:,} bytes; this one has {len(source):,}")
        flags, body = _split_shebang(source)
        script = Script(digest, body, view.scripts.sandbox.compile(body), b"no-writes" not in flags)
    view.used_scripts[digest] = script
    return script


def _split_shebang(source: bytes) -> tuple[list[bytes], bytes]:
    """Return the flags of a first line such as `#!lua flags=no-writes`, and the source with that line emptied."""
    if not source.startswith(b"#!"):
        return [], source
    line, newline, rest = source.partition(b"\n")
    if not newline:
        raise Error("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise Error(f"ERR Unexpected engine in script shebang: {as_text(engine)}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise Error(f"ERR Unknown lua shebang option: {as_text(option)}")
        flags += names.split(b",") if (names := option.removeprefix(b"flags=")) else []
    for flag in flags:
        if flag not in _FLAGS:
            raise Error(f"ERR Unexpected flag in script shebang: {as_text(flag)}")
    return flags, newline + rest


def _split_keys(count: bytes, words: tuple[bytes, ...]) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    if (number := integer(count)) > len(words):
        raise Error("ERR Number of keys can't be greater than number of args")
    if number < 0:
        raise Error("ERR Number of keys can't be negative")
    return words[:number], words[number:]


def _run(view: View, script: Script, keys: tuple[bytes, ...], arguments: tuple[bytes, ...]) -> Reply:
    # Most scripts read the keys that they declare, and fetching those first saves a run that would be discarded. But a
    # script that only deletes its keys must not fetch them. With many keys, a wrong guess could exceed the read limit.
    if script.uses_values and len(keys) <= FEW_KEYS:
        if not all([view.is_known(key) for key in keys]):  # noqa: C419  (each call notes a missing key)
            return None
        return view.scripts.sandbox.run(view, script, keys, arguments)
    view.values_used = used = set[bytes]()
    try:
        return view.scripts.sandbox.run(view, script, keys, arguments)
    finally:
        script.uses_values, view.values_used = bool(keys) and used.issuperset(keys), None
        if view.missing and len(keys) > FEW_KEYS:
            view.read_ahead(keys)


@command("eval", -3, Kind.SCRIPT)
def eval_(view: View, source: bytes, count: bytes, *words: bytes) -> Reply:
    keys, arguments = _split_keys(count, words)
    return _run(view, _load(view, source), keys, arguments)


@command("evalsha", -3, Kind.SCRIPT)
def evalsha(view: View, digest: bytes, count: bytes, *words: bytes) -> Reply:
    if len(digest) != 40:
        raise Error(NO_SCRIPT)
    keys, arguments = _split_keys(count, words)
    if (script := view.scripts.find(view, digest.lower())) is None:
        raise Error(NO_SCRIPT)
    view.used_scripts[script.digest] = script
    return _run(view, script, keys, arguments)


@command("script|load", 3, Kind.SESSION)
def script_load(view: View, source: bytes) -> Reply:
    return _load(view, source).digest


@command("script|exists", -3, Kind.SESSION)
def script_exists(view: View, *digests: bytes) -> Reply:
    return [view.scripts.find(view, digest.lower()) is not None for digest in digests]


@command("script|flush", -2, Kind.SESSION)
def script_flush(view: View, *words: bytes) -> Reply:
    if not is_flush_mode(words):
        raise Error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    view.used_scripts, view.flushes_scripts = {}, True
    return "OK"
