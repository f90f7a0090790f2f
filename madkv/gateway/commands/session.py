"""The commands that concern the connection or the gateway rather than keys. No I/O."""

from hmac import compare_digest

import attrs

from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command, wrong_arity
from madkv.gateway.numbers import integer
from madkv.gateway.resp import Error, Reply, as_text
from madkv.gateway.view import View

REDIS_VERSION = "7.0.0"
"""The version whose options and replies the commands have. Clients choose their commands by it."""
_SPECIAL_CHARACTERS = "cannot contain spaces, newlines or special characters."


@command("ping", -1, Kind.READ)
def ping(view: View, *words: bytes) -> Reply:
    if len(words) > 1:
        raise wrong_arity("ping")
    if view.session.subscriptions and view.session.protocol == 2:
        return [b"pong", b"".join(words)]
    return words[0] if words else "PONG"


@command("echo", 2, Kind.READ)
def echo(view: View, message: bytes) -> Reply:
    return message


@command("time", 1, Kind.READ)
def time(view: View) -> Reply:
    return [b"%d" % part for part in divmod(view.read_clock_us(), 1_000_000)]


@command("select", 2, Kind.SESSION)
def select(view: View, database: bytes) -> Reply:
    if not -(2**31) <= (number := integer(database)) < 2**31:
        raise Error(f"ERR value is out of range, value must between {-(2**31)} and {2**31 - 1}")
    if number < 0:
        raise Error("ERR DB index is out of range")
    if number >= len(view.session.prefixes):
        view.session = attrs.evolve(view.session, missing_database=number)
        raise no_such_database("ERR", number)
    view.session = attrs.evolve(view.session, prefix=view.session.prefixes[number], missing_database=None)
    return "OK"


def no_such_database(code: str, number: int) -> Error:
    """Return the error for the SELECT of a database that has no prefix, and for the commands that follow it."""
    return Error(
        f"{code} DB index is out of range: the gateway has no database {number}; "
        "use database 0, or give it one --prefix for each database from 0 on"
    )


@command("auth", -2, Kind.SESSION)
def auth(view: View, *words: bytes) -> Reply:
    password = view.session.password
    if len(words) > 2:
        raise Error(SYNTAX_ERROR)
    if len(words) == 1 and password is None:
        raise Error(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your "
            "configuration is correct?"
        )
    if words[:-1] not in ((), (b"default",)) or not (password is None or compare_digest(words[-1], password)):
        raise Error("WRONGPASS invalid username-password pair or user is disabled.")
    view.session = attrs.evolve(view.session, is_authenticated=True)
    return "OK"


@command("hello", -1, Kind.SESSION)
def hello(view: View, *words: bytes) -> Reply:
    protocol = view.session.protocol
    if words and (protocol := integer(words[0], "ERR Protocol version is not an integer or out of range")) not in (
        2,
        3,
    ):
        raise Error("NOPROTO unsupported protocol version")
    at = 1
    while at < len(words):
        if words[at].lower() == b"auth" and at + 2 < len(words):
            auth(view, *words[at + 1 : at + 3])
            at += 3
        elif words[at].lower() == b"setname" and at + 1 < len(words):
            client_setname(view, words[at + 1])
            at += 2
        else:
            raise Error(f"ERR Syntax error in HELLO option '{as_text(words[at])}'")
    if not view.session.is_authenticated:
        raise Error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> "
            "option can be used to authenticate the client and select the RESP protocol version at the same time"
        )
    view.session = attrs.evolve(view.session, protocol=protocol)
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": protocol,
        b"id": view.session.number,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


def _is_plain(word: bytes) -> bool:
    return not word.strip(bytes(range(ord("!"), ord("~") + 1)))


@command("client|setname", 3, Kind.SESSION)
def client_setname(view: View, name: bytes) -> Reply:
    if not _is_plain(name):
        raise Error(f"ERR Client names {_SPECIAL_CHARACTERS}")
    view.session = attrs.evolve(view.session, name=name or None)
    return "OK"


@command("client|getname", 2, Kind.SESSION)
def client_getname(view: View) -> Reply:
    return view.session.name


@command("client|setinfo", 4, Kind.SESSION)
def client_setinfo(view: View, attribute: bytes, value: bytes) -> Reply:
    """Accept a library's name or version. Nothing is kept, because no command here lists clients."""
    if attribute.lower() not in (b"lib-name", b"lib-ver"):
        raise Error(f"ERR Unrecognized option '{as_text(attribute)}'")
    if not _is_plain(value):
        raise Error(f"ERR {as_text(attribute)} {_SPECIAL_CHARACTERS}")
    return "OK"


def is_flush_mode(words: tuple[bytes, ...]) -> bool:
    """Return whether the arguments of a flush are valid. With either mode, the reply comes when it is complete."""
    return [word.lower() for word in words] in ([], [b"sync"], [b"async"])


@command("function|flush", -2, Kind.SESSION)
def function_flush(view: View, *words: bytes) -> Reply:
    """Do nothing, since there are no functions. Tools that reset a server send this."""
    if len(words) > 1:
        raise Error("ERR unknown subcommand or wrong number of arguments for 'flush'. Try FUNCTION HELP.")
    if not is_flush_mode(words):
        raise Error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    return "OK"
