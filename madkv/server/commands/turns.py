"""The command with which a transaction takes a turn, and reads its keys once it has that."""

from functools import partial
from typing import Any

from madkv.errors import Denied, MadKVError, NotLeader
from madkv.rpc.needs import Responder
from madkv.server.commands.gets import Gets, each_key
from madkv.server.handlers import Caller, Handlers
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.codec import take_blob, take_integer
from madkv.wire.keys import take_keys
from madkv.wire.turns import take_ranges


class Turns(Handlers):
    """One connection's Turn."""

    def __init__(self, caller: Caller, gets: Gets) -> None:
        super().__init__(caller)
        self._gets = gets

    def responders(self) -> dict[bytes, Responder]:
        """Return the responder for each command."""
        return {codec.TURN: self._take_turn}

    def _take_turn(self, tag: bytes, box: Box) -> None:
        owner = self._connection, take_integer(box, b"turn")
        if b"keys" in box:
            keys, ranges = take_keys(take_blob(box, b"keys")), take_ranges(box)
            ranges = self._authoriser.ranges_for_turn(ranges)
            reply = partial(self._answer_turn, tag, keys)
            is_follower = self._service.lock_waits.prepared.transactions and not self._service.replica.leads
            if is_follower or not ranges:
                # Let the transaction try without a turn. On a follower it would wait for locks in vain.
                reply(may_try=True)
            elif box.get(b"renew") != b"True":
                backups = self._service.backups
                if backups is not None and backups.seeks_moment(self._connection):
                    self._service.turn_queue.preempt(owner, ranges, reply)
                else:
                    self._service.turn_queue.request(owner, ranges, reply)
            elif tag:
                self._service.turn_queue.renew(owner, reply)
            else:
                self._service.turn_queue.extend(owner)
        else:
            self._service.turn_queue.release(owner)
            self._connection.respond(tag, codec.answer(tag, b""))

    def _answer_turn(self, tag: bytes, keys: list[bytes], may_try: bool) -> None:
        # If the client is not consuming its responses, the values for many turns could fill a gigabyte of buffers.
        if may_try and not self._authoriser.is_awaiting_table() and not self._connection.unread_by_peer:
            self._service.replica.peek(keys[0], partial(self._peeked, tag, keys, self._seconds()))
        else:
            self._connection.respond(tag, codec.answer(tag, b""))

    def _peeked(self, tag: bytes, keys: list[bytes], began: float, result: Any) -> None:
        try:
            self._authoriser.check_read(keys[0], result, each_key)
        except Denied as denied:
            self._connection.respond(tag, self._connection.error_response(tag, denied))
            return
        if isinstance(result, MadKVError):
            answer = self._connection.error_response(tag, self._client_map.error_for(result))
            if isinstance(result, NotLeader):
                self._service.turn_queue.release_all()
        else:
            resolver, get = self._service.lock_waits.resolver, result.get
            blocked: list[bytes] = []
            if resolver.prepared.transactions:
                blocked = [key for key in keys if resolver.undecided(key) is not None]
                get = partial(resolver.value_of, get=get)
            get = self._service.turn_queue.pending.expected(get)
            try:
                answer = self._gets.values_answer(keys, began, tag, get, blocked=blocked)
            except Damaged as error:
                answer = self._connection.error_response(tag, self._service.replica.damage.refusal(error))
        self._connection.respond(tag, answer)
