"""The commands with which a client waits for changes of pairs, or of the leader."""

from functools import partial

from madkv.errors import MadKVError
from madkv.rpc.needs import Responder
from madkv.server.pages import Pairs
from madkv.server.reading import ReadCommands
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.changes import WatchRange, take_watch
from madkv.wire.codec import take_bytes


class WatchCommands(ReadCommands):
    """One connection's Watch, CancelWatch and SubscribeLeader. The waiting is done in `madkv.server.watches`."""

    def responders(self) -> dict[bytes, Responder]:
        """Return the responder for each command."""
        return {
            codec.WATCH: self._watch,
            codec.CANCEL_WATCH: self._cancel_watch,
            codec.SUBSCRIBE_LEADER: self._subscribe_leader,
        }

    def _watch(self, tag: bytes, box: Box) -> None:
        request, watches = take_watch(box), self._service.watches
        answer = partial(self._answer_watch, tag, request, watches.log_end)
        if self._authoriser.may_wait(request):
            watches.wait(request, self._connection, tag, answer)
        else:  # Only a linearizable read may end in a denial, because a deposed leader may lack a new right.
            answer(is_unchanged=False)

    def _cancel_watch(self, tag: bytes, box: Box) -> None:
        self._service.watches.cancel(self._connection, take_bytes(box, b"tag"))
        self._connection.respond(tag, codec.answer(tag, b""))

    def _answer_watch(
        self, tag: bytes, request: WatchRange, log_end: tuple[int | None, int], is_unchanged: bool
    ) -> None:
        service = self._service
        if is_unchanged:
            if tag:
                self._connection.send_batched(service.watches.answer_unchanged(request, tag))
            return
        first = service.watches.first_key(request)
        needs_round = service.watches.needs_round(log_end, self._connection)
        try:
            encode, authorise = partial(self._watch_answer, request), partial(self._authoriser.check_watch, request)
            self._read(tag, first, encode, 0, service.times["watch"], is_linearizable=needs_round, authorise=authorise)
        except MadKVError as error:
            self._connection.respond(tag, self._connection.error_response(tag, error))

    def _watch_answer(self, request: WatchRange, tag: bytes, pairs: Pairs) -> bytes:
        return self._service.watches.answer(request, tag, self._authoriser)

    def _subscribe_leader(self, tag: bytes, box: Box) -> None:
        self._service.leader_news.subscribe(self._connection)
        self._connection.respond(tag, codec.answer(tag, b""))
