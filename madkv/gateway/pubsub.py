"""The commands of publish and subscribe. They only change their view; `bus` delivers the messages. No I/O."""

from collections.abc import Iterable
from functools import partial

import attrs

from madkv.gateway.bus import MESSAGE_TTL_MS, Bus, Subscription
from madkv.gateway.commands.keys import Glob
from madkv.gateway.commands.table import Kind, command
from madkv.gateway.limits import PATTERN_BYTES_MAX, SUBSCRIPTIONS_MAX
from madkv.gateway.resp import Error, Pushes, Refusal, Reply, flattened
from madkv.gateway.view import Session, View

SUBSCRIBING = frozenset(["subscribe", "psubscribe"])
"""The commands before which a connection must join the bus."""
_WHILE_SUBSCRIBED = SUBSCRIBING | {"unsubscribe", "punsubscribe", "ping", "quit", "reset"}


def check_allowed_for_subscriber(name: str, protocol: int) -> None:
    """Raise Error for a command whose reply a client of RESP2 could not tell from a message."""
    if protocol == 2 and name not in _WHILE_SUBSCRIBED:
        allowed = "(P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET"
        raise Error(f"ERR Can't execute '{name}': only {allowed} are allowed in this context")


@command("publish", 3, Kind.WRITE)
def publish(view: View, channel: bytes, message: bytes) -> Reply:
    """Return the number of this gateway's receivers, as a node of Redis Cluster does."""
    bus: Bus = view.session.bus
    view.publish(bus.key_of(view.session.number), bus.next_sequence(), channel, message, MESSAGE_TTL_MS)
    return sum([len(subscribers) for _, subscribers in bus.receivers(channel)])


def _change(view: View, name: str, subscriptions: Iterable[Subscription], is_wanted: bool) -> Reply:
    """Note changes in the session. The connection passes them to the bus once the run has taken effect."""
    session, replies = view.session, Pushes()
    current, changes = session.bus.subscriptions_of(session.number), {**session.subscription_changes}
    count = session.subscriptions
    for each in subscriptions:
        count += is_wanted - changes.get(each, each in current)
        changes[each] = is_wanted
        replies.append([name.encode(), each[1], count])
    if count > SUBSCRIPTIONS_MAX:
        raise Refusal(f"a connection has at most {SUBSCRIPTIONS_MAX:,} subscriptions")
    view.session = attrs.evolve(session, subscriptions=count, subscription_changes=changes)
    return replies or Pushes([[name.encode(), None, count]])


def _subscribe(name: str, is_pattern: bool, view: View, *words: bytes) -> Reply:
    if is_pattern:
        _check_patterns(words)
    return _change(view, name, [(is_pattern, word) for word in words], True)


def _unsubscribe(name: str, is_pattern: bool, view: View, *words: bytes) -> Reply:
    return _change(view, name, [(is_pattern, word) for word in words] or _all_of(view.session, is_pattern), False)


def _all_of(session: Session, is_pattern: bool) -> list[Subscription]:
    states = {**session.bus.subscriptions_of(session.number), **session.subscription_changes}
    return [each for each, is_subscribed in states.items() if is_subscribed and each[0] == is_pattern]


def _check_patterns(patterns: tuple[bytes, ...]) -> None:
    if any(len(each) > PATTERN_BYTES_MAX for each in patterns):
        raise Refusal(f"a pattern of channels has at most {PATTERN_BYTES_MAX:,} bytes")


for _start in ("", "p"):
    command(_name := f"{_start}subscribe", -2, Kind.SESSION)(partial(_subscribe, _name, bool(_start)))
    command(_name := f"{_start}unsubscribe", -1, Kind.SESSION)(partial(_unsubscribe, _name, bool(_start)))


@command("pubsub|channels", -2, Kind.READ)
def pubsub_channels(view: View, *patterns: bytes) -> Reply:
    if len(patterns) > 1:
        raise Error("ERR unknown subcommand or wrong number of arguments for 'channels'. Try PUBSUB HELP.")
    _check_patterns(patterns)
    channels = view.session.bus.channels
    return list(filter(Glob(patterns[0]).matches_channel, channels) if patterns else channels)


@command("pubsub|numsub", -2, Kind.READ)
def pubsub_numsub(view: View, *channels: bytes) -> Reply:
    return flattened([(each, len(view.session.bus.channels.get(each, ()))) for each in channels])


@command("pubsub|numpat", 2, Kind.READ)
def pubsub_numpat(view: View) -> Reply:
    return len(view.session.bus.patterns)
