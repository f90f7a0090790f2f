"""A server's AMP service: validates requests, passes them to the replica and encodes the responses.

This module handles reads, watches, turns and backups. `madkv.server.writing` handles writes and sessions.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from madkv.arguments import check_key, check_scan
from madkv.errors import Denied, InvalidArgument, MadKVError, NotLeader, WrongPartition
from madkv.histogram import Histogram
from madkv.limits import SCAN_PAGE_PAIRS, VALUE_BYTES_MAX
from madkv.ranges import EVERYTHING, KeyRange
from madkv.replica.interfaces import READS_SLICE_SECONDS
from madkv.rights import UNLIMITED, Rights
from madkv.rpc.needs import Need
from madkv.server.checks import check_range, check_watch, read_denial, readable_parts
from madkv.server.context import ServerContext
from madkv.server.pages import Pairs, read_page
from madkv.server.txn.lock_waits import STARVATION_WAITS, Blocked, check_free
from madkv.server.txn.pending import Get
from madkv.server.writing import WritingProtocol
from madkv.state.executor import not_owned
from madkv.state.visible import ScanView, VisiblePairs
from madkv.storage.memory import MemoryStore, ReadView
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.changes import WatchRange, take_watch
from madkv.wire.codec import take_blob, take_bytes, take_integer
from madkv.wire.features import EXPIRY_LEVEL, TRANSACTION_LEVEL
from madkv.wire.keys import take_keys
from madkv.wire.outcomes import ASK_AGAIN, AskAgain, encode_outcomes
from madkv.wire.pages import PageRange, take_range
from madkv.wire.ttls import answer_time_left, ttls_field, wants_ttls
from madkv.wire.turns import key_range, take_ranges
from madkv.wire.two_phase import TransactionId

ReadEncoder = Callable[[bytes, Any], bytes]
"""A function that encodes a read's response, given its tag and the pairs at the time that the read is released."""
ReadCheck = Callable[[Rights], None]
"""A function that raises Denied unless a limited program with these rights may get a read's response."""


class ServerProtocol(WritingProtocol):
    """One client's connection."""

    def __init__(self, service: ServerContext, clock: IReactorTime) -> None:
        super().__init__(service, clock)
        self._parked: list[_Read] = []
        """Reads that were released while the client was not consuming its responses."""
        self._responders |= {
            codec.GET: self._get,
            codec.READ: self._get_many,
            codec.TIME_LEFT: self._time_left,
            codec.SCAN: self._scan,
            codec.PAGE: self._page,
            codec.WATCH: self._watch,
            codec.CANCEL_WATCH: self._cancel_watch,
            codec.SUBSCRIBE_LEADER: self._subscribe_leader,
            codec.TURN: self._take_turn,
            codec.BACKUP: self._start_backup,
        }

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Release this client's resources."""
        super().connectionLost(reason)
        service = self._service
        for kept in (service.cursors, service.watches, service.turn_queue, service.leader_news, service.backups):
            if kept is not None:
                kept.close_all_of(self)
        parked, self._parked = self._parked, []
        self._quota.unpark()
        for read in parked:
            self._quota.end(read.size_bytes, read.calls)

    def resumeProducing(self) -> None:
        """Retry the parked reads, now that the client has consumed all earlier responses."""
        self._unread_by_peer = False
        parked, self._parked = self._parked, []
        self._quota.unpark()
        for read in parked:
            self._service.replica.read(read.key, partial(self._released, read), self)
        if not self._unread_by_peer:
            super().resumeProducing()

    def _subscribe_leader(self, tag: bytes, box: Box) -> None:
        self._service.leader_news.subscribe(self)
        self._respond(tag, codec.answer(tag, b""))

    # --- Reads --------------------------------------------------------------------------------------------------------

    def _get(self, tag: bytes, box: Box) -> None:
        key = take_bytes(box, b"key")
        check_key(key)

        def answer(tag: bytes, pairs: Pairs) -> bytes:
            resolver = self._service.lock_waits.resolver
            if not resolver.prepared.transactions:
                return codec.answer_value(tag, pairs.get(key))
            if (transaction := resolver.undecided(key)) is not None:
                raise Blocked(transaction, [(key, key + b"\0")])
            return codec.answer_value(tag, resolver.value_of(key, pairs.get))

        # A deposed leader may lack a new right, so only a linearizable read can end in a denial.
        is_checked = box.get(b"unchecked") != b"True" or not key.startswith(self._latest_rights().read)
        self._read(tag, key, answer, len(key), self._service.times["get"], is_checked=is_checked)

    def _time_left(self, tag: bytes, box: Box) -> None:
        service, key = self._service, take_bytes(box, b"key")
        check_key(key)

        def answer(tag: bytes, pairs: Pairs) -> bytes:
            check_free(service.lock_waits.prepared, key_range(key))  # a new TTL starts only with the resolution
            return answer_time_left(tag, pairs.exists(key), service.machine.deadline_of(key), service.replica.now_ms())

        if service.level is not None and service.level.level < EXPIRY_LEVEL:
            self._start(partial(self._refuse, EXPIRY_LEVEL, "reading a key's TTL"), None, tag, box)
        else:
            self._read(tag, key, answer, len(key), service.times["get"])

    def _get_many(self, tag: bytes, box: Box) -> None:
        keys = take_keys(take_blob(box, b"keys"))
        began, needs_position = self._seconds(), box.get(b"positioned") == b"True"

        def answer(tag: bytes, pairs: Pairs) -> bytes:
            blocked: list[bytes] = []
            get, resolver = pairs.get, self._service.lock_waits.resolver
            if resolver.prepared.transactions:
                readable = keys if self.identity is None else [k for k in keys if k.startswith(self.rights().read)]
                if needs_position:  # the values must be consistent with the returned position
                    check_free(resolver.prepared, *map(key_range, readable))
                blocked = [key for key in readable if resolver.undecided(key) is not None]
                if len(blocked) == len(keys):
                    check_free(resolver.prepared, *map(key_range, keys))
                get = partial(resolver.value_of, get=get)
            position = field(b"position", self._service.watches.position) if needs_position else b""
            return self._values_answer(keys, began, tag, get, position, blocked)

        self._read(tag, keys[0], answer, sum(map(len, keys)), None, len(keys), check=_each_key)

    def _values_answer(
        self,
        keys: list[bytes],
        began: float,
        tag: bytes,
        get: Get,
        fields: bytes = b"",
        blocked: Sequence[bytes] = (),
    ) -> bytes:
        """Encode the response to a Read, and count its gets. `fields` are extra response fields.

        The client must request the `blocked` keys again, and also the keys that remain after VALUE_BYTES_MAX of values
        or READS_SLICE_SECONDS. Otherwise 64 values from a slow disk could delay the replica's Raft messages for too
        long.
        """
        ownership = EVERYTHING if self._service.ownership is None else self._service.ownership()
        outcomes: list[bytes | MadKVError | AskAgain | None] = []
        size_bytes = answered = 0
        deadline = self._seconds() + READS_SLICE_SECONDS
        prefixes = None if self.identity is None else self.rights().read
        for key in keys:
            if prefixes is not None and not key.startswith(prefixes):
                outcomes.append(denied := read_denial(self.rights(), key))
                self._note_error(denied)
            elif size_bytes >= VALUE_BYTES_MAX or (outcomes and self._seconds() >= deadline) or key in blocked:
                outcomes.append(ASK_AGAIN)
            elif ownership is not EVERYTHING and ownership.range_of(key) is None:
                outcomes.append(not_owned(ownership))
                self._service.errors[WrongPartition.__name__] += 1
            else:
                value = get(key)
                size_bytes += len(value or b"")
                fits = size_bytes <= VALUE_BYTES_MAX
                outcomes.append(value if fits else ASK_AGAIN)
                answered += fits
        self._service.times["get"].add(self._seconds() - began, answered)
        if fields:
            return codec.answer(tag, blob(b"outcomes", encode_outcomes(outcomes)) + fields)
        return codec.answer_blob(tag, b"outcomes", encode_outcomes(outcomes))

    def _take_turn(self, tag: bytes, box: Box) -> None:
        owner, level = (self, take_integer(box, b"turn")), self._service.level
        if b"keys" in box:
            keys, ranges = take_keys(take_blob(box, b"keys")), take_ranges(box)
            if not (rights := self._latest_rights()).is_unlimited:
                ranges = readable_parts(ranges, rights)
            reply = partial(self._answer_turn, tag, keys)
            is_follower = self._service.lock_waits.prepared.transactions and not self._service.replica.leads
            if is_follower or not ranges or (level is not None and level.level < TRANSACTION_LEVEL):
                # Do not queue a transaction on a follower: it would wait for locks, and only a leader checks the level.
                reply(True)
            elif box.get(b"renew") != b"True":
                self._service.turn_queue.request(owner, ranges, reply)
            elif tag:
                self._service.turn_queue.renew(owner, reply)
            else:
                self._service.turn_queue.extend(owner)
        else:
            self._service.turn_queue.release(owner)
            self._respond(tag, codec.answer(tag, b""))

    def _answer_turn(self, tag: bytes, keys: list[bytes], may_try: bool) -> None:
        may_try = may_try and (
            self.identity is None or not self._service.replica.leads or self._service.barrier.is_open()
        )
        if may_try and not self._unread_by_peer:  # otherwise the responses to many turns could buffer a gigabyte
            self._service.replica.peek(keys[0], partial(self._peeked, tag, keys, self._seconds()))
        else:
            self._respond(tag, codec.answer(tag, b""))

    def _peeked(self, tag: bytes, keys: list[bytes], began: float, result: Any) -> None:
        if self._is_refused(result):
            answer = self._error_response(tag, read_denial(self.rights(), keys[0]))
        elif isinstance(result, MadKVError):
            answer = self._error_response(tag, self._refusal(result))
            if isinstance(result, NotLeader):
                self._service.turn_queue.release_all()
        else:
            resolver, get = self._service.lock_waits.resolver, result.get
            blocked: list[bytes] = []
            if resolver.prepared.transactions:
                blocked = [key for key in keys if resolver.undecided(key) is not None]
                get = partial(resolver.value_of, get=get)
            get = self._service.turn_queue.pending.expected(get)
            answer = self._values_answer(keys, began, tag, get, blocked=blocked)
        self._respond(tag, answer)

    def _scan(self, tag: bytes, box: Box) -> None:
        times, with_ttls = self._service.times["scan"], wants_ttls(box)
        start, end = take_bytes(box, b"start"), take_bytes(box, b"end")
        check_scan(start, end)
        if self._service.ownership is not None:
            cursor = box.get(b"cursor")
            if cursor is not None:
                check_key(cursor)
            request = PageRange(start if cursor is None else cursor + b"\0", end + b"\0")  # \0: the next possible key
            encode = partial(self._stretch_answer, request, with_ttls)
            check = partial(check_range, request.start, request.before)
            self._read(tag, request.start, encode, len(start) + len(end), times, check=check)
        elif b"cursor" in box:
            began = self._seconds()
            view = self._service.cursors.take(take_integer(box, b"cursor"), self)
            self._respond(tag, self._page_answer(tag, view, with_ttls))
            times.add(self._seconds() - began)
        else:
            first_page = partial(self._first_page_answer, start, end, with_ttls)
            self._read(
                tag, start, first_page, len(start) + len(end), times, check=partial(check_range, start, end + b"\0")
            )

    def _stretch_answer(self, request: PageRange, with_ttls: bool, tag: bytes, pairs: Pairs) -> bytes:
        """Return a page from the contiguous owned range in which the request starts. Each page is a separate read."""
        assert self._service.ownership is not None
        stretch = self._service.ownership().contiguous_range_of(request.start)
        assert stretch is not None, "the replica refuses to read what is not owned"
        page, rest = self._page_of(pairs, request, stretch)
        fields = self._pairs_fields(page, with_ttls) + field(b"position", self._service.watches.position)
        if rest is not None:  # The cursor is the last key examined.
            fields += field(b"until", rest) if rest == stretch.end else field(b"cursor", rest[:-1])
        return codec.answer(tag, fields)

    def _page(self, tag: bytes, box: Box) -> None:
        request = take_range(box)
        size_bytes = len(request.start) + len(request.before or b"")
        encode = partial(self._range_answer, request, wants_ttls(box))
        check = partial(check_range, request.start, request.before)
        self._read(tag, request.first_key, encode, size_bytes, self._service.times["scan"], check=check)

    def _range_answer(self, request: PageRange, with_ttls: bool, tag: bytes, pairs: Pairs) -> bytes:
        service = self._service
        owned = (EVERYTHING if service.ownership is None else service.ownership()).range_of(request.first_key)
        assert owned is not None, "the replica refuses to read what is not owned"
        page, rest = self._page_of(pairs, request, owned)
        fields = self._pairs_fields(page, with_ttls) + codec.integer(b"index", service.replica.last_applied)
        return codec.answer(tag, fields if rest is None else fields + field(b"rest", rest))

    def _pairs_fields(self, page: list[codec.Pair], with_ttls: bool, view: ScanView | None = None) -> bytes:
        """Encode a page, optionally with its TTLs: those in `view`, or else the current ones."""
        fields = blob(b"pairs", codec.encode_pairs(page))
        if not with_ttls:
            return fields
        deadline_of = (view or self._service.machine).deadline_of
        return fields + ttls_field([deadline_of(key) for key, _ in page], self._service.replica.now_ms())

    def _page_of(self, pairs: Pairs, request: PageRange, owned: KeyRange) -> tuple[list[codec.Pair], bytes | None]:
        """Return the result of `read_page`. Raises Blocked if a prepared transaction will write a key in the page."""
        page, rest = read_page(pairs, request, owned, self._service.scan_page_pairs)
        if not page and rest not in (None, owned.start, owned.end):  # the page consists of hidden or deleted keys
            self._service.expirer.hurry()
        if (prepared := self._service.lock_waits.prepared).transactions:
            if request.reverse:
                check_free(prepared, (request.start if rest is None else rest, request.before))
            else:
                check_free(prepared, (request.start, request.before if rest is None else rest))
        return page, rest

    def _first_page_answer(
        self, start: bytes, end: bytes, with_ttls: bool, tag: bytes, pairs: MemoryStore | VisiblePairs
    ) -> bytes:
        if (prepared := self._service.lock_waits.prepared).transactions:
            check_free(prepared, (start, end + b"\0"))
        if pairs.count(start, end) > SCAN_PAGE_PAIRS:
            self._service.cursors.check_room(self)  # before encoding the page, which delays other requests
        view = self._service.machine.scan_view(start, end) if with_ttls else pairs.read_view(start, end)
        return self._page_answer(tag, view, with_ttls)

    def _page_answer(self, tag: bytes, view: ReadView | ScanView, with_ttls: bool) -> bytes:
        try:
            if with_ttls and not isinstance(view, ScanView):
                raise InvalidArgument("the argument 'ttls' must be in the first request of a scan too")
            fields = self._pairs_fields(view.page(), with_ttls, view if isinstance(view, ScanView) else None)
            if view.done or not self.open:
                view.close()
            else:
                fields += codec.integer(b"cursor", self._service.cursors.keep(view, self))
            return codec.answer(tag, fields)
        except BaseException:
            view.close()
            raise

    def _watch(self, tag: bytes, box: Box) -> None:
        request = take_watch(box)
        if self.identity is not None and self._service.replica.leads:
            try:
                check_watch(request, self.rights())
            except Denied:
                self._answer_watch(tag, request, is_unchanged=False)  # the read confirms the denial
                return
        self._service.watches.wait(request, self, tag, partial(self._answer_watch, tag, request))

    def _cancel_watch(self, tag: bytes, box: Box) -> None:
        self._service.watches.cancel(self, take_bytes(box, b"tag"))
        self._respond(tag, codec.answer(tag, b""))

    def _answer_watch(self, tag: bytes, request: WatchRange, is_unchanged: bool) -> None:
        service = self._service
        if is_unchanged:
            self._respond(tag, service.watches.answer_unchanged(request, tag))
            return
        first = service.watches.first_key(request)
        try:
            encode, check = partial(self._watch_answer, request), partial(check_watch, request)
            self._read(tag, first, encode, 0, service.times["watch"], check=check)
        except MadKVError as error:
            self._respond(tag, self._error_response(tag, error))

    def _watch_answer(self, request: WatchRange, tag: bytes, pairs: Pairs) -> bytes:
        return self._service.watches.answer(request, tag, UNLIMITED if self.identity is None else self.rights())

    def _read(
        self,
        tag: bytes,
        key: bytes,
        encode: ReadEncoder,
        size_bytes: int,
        times: Histogram | None,
        calls: int = 1,
        is_checked: bool = True,
        check: ReadCheck | None = None,
    ) -> None:
        """Respond to a read once `key` can be read linearizably. The read counts as `calls` requests towards the
        limits.

        Its latency is added to `times`. If `times` is None, `encode` must record the latency itself. A limited
        program needs the right to read `key`, unless `check` decides instead.
        """
        if self._epoch != self._service.epoch:
            self.announce_new_map()
        if not tag:
            return  # The client wants no response. Without responses, no backpressure would limit its reads.
        self._service.expirer.reads += 1
        self._quota.begin(size_bytes, calls)
        try:
            read = _Read(tag, key, encode, size_bytes, times, self._seconds(), calls, check)
            if is_checked:
                self._service.replica.read(key, partial(self._released, read), self)
            else:
                self._service.replica.peek(key, partial(self._released, read))
        except BaseException:
            self._quota.end(size_bytes, calls)
            raise

    def _released(self, read: "_Read", result: Any) -> None:
        """Respond to a read with the current pairs, or with an error.

        An unexpected failure affects only this request. Only Damaged propagates, because it must stop the replica.
        While the client is not consuming its responses, the read is parked and retried later: the responses to all
        in-flight reads could otherwise buffer a gigabyte.
        """
        if not self.open:
            self._quota.end(read.size_bytes, read.calls)
            return
        if self._unread_by_peer:
            self._parked.append(read)
            self._quota.park()
            return
        try:
            if self.identity is not None and self._is_refused(result):
                raise read_denial(self.rights(), read.key)
            if isinstance(result, MadKVError):
                answer = self._error_response(read.tag, self._refusal(result))
            else:
                if self.identity is not None and not (rights := self.rights()).is_unlimited:
                    if read.check is not None:
                        read.check(rights)
                    elif not read.key.startswith(rights.read):
                        raise read_denial(rights, read.key)
                answer = read.encode(read.tag, result)
                if read.times is not None:
                    read.times.add(self._seconds() - read.began)
        except Damaged:
            raise
        except Blocked as blocked:
            read.waited_for |= {blocked.transaction}
            claim = blocked.footprint if len(read.waited_for) > STARVATION_WAITS else None
            if self._service.lock_waits.wait(blocked.transaction, read.began, partial(self._retry_read, read), claim):
                return
            answer = self._error_response(read.tag, blocked)
        except Exception as error:
            answer = self._error_response(read.tag, error)
        self._finish_call(read.tag, answer, read.size_bytes, read.calls)

    def _is_refused(self, result: Any) -> bool:
        """Return whether the leader denies a read whatever its keys. WrongPartition would reveal the split keys."""
        return bool(self.rights().refusal) and (type(result) is WrongPartition or not isinstance(result, MadKVError))

    def _retry_read(self, read: "_Read") -> None:
        """Retry a read after a lock wait. It was already released once, so it needs no new leadership check."""
        self._service.replica.peek(read.key, partial(self._released, read))

    # --- Backups ------------------------------------------------------------------------------------------------------

    def _start_backup(self, tag: bytes, box: Box) -> None:
        """Start a request of an operator, or of a program with a row in the table, whose range each page checks."""
        if self.identity is not None:
            is_first = self.identity.programs and b"cursor" not in box  # a former leader may serve later pages
            rights = self._latest_rights() if is_first else self.rights()
            if not rights.program or not (rights.refusal or rights.program in self._service.table().programs):
                self._authorise(Need.OPERATOR, codec.BACKUP)
        self._start(self._backup, None, tag, box)

    def _check_backup(self, keys: KeyRange) -> None:
        if self.identity is not None:
            check_range(keys.start, keys.end, self.rights())

    async def _backup(self, box: Box) -> bytes:
        backups = self._service.backups
        if backups is None:
            if self._service.ownership is None:
                raise InvalidArgument("this server keeps its pairs in memory; only a cluster can be backed up")
            raise NotLeader("this server is starting")
        waits = box.get(b"waits") == b"True"
        if b"cursor" in box:
            return await backups.resume(take_integer(box, b"cursor"), self, waits=waits)
        keys = KeyRange(box.get(b"start", b""), box.get(b"before"))
        check_scan(keys.start, b"")
        check = partial(self._check_backup, keys)
        return await backups.begin(self, self._service.watches, keys, check, waits=waits, with_ttls=wants_ttls(box))


def _each_key(rights: Rights) -> None:
    """Pass a Read, because `_values_answer` checks each of its keys."""


@attrs.define(eq=False)
class _Read:
    """An outstanding Get, Read or scan page."""

    tag: bytes
    key: bytes
    encode: ReadEncoder
    size_bytes: int
    times: Histogram | None
    began: float
    calls: int
    check: ReadCheck | None
    waited_for: frozenset[TransactionId] = frozenset()
    """The cross-partition transactions whose locks it has waited for."""


class ServerFactory(ServerContext):
    """The protocol factory for a server's client connections."""

    connection = ServerProtocol
