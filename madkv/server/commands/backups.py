"""The commands of `madkv backup`."""

from functools import partial

from madkv.errors import InvalidArgument
from madkv.model.arguments import check_scan
from madkv.model.ranges import KeyRange
from madkv.rpc.needs import Responder
from madkv.server.handlers import Handlers
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.codec import take_integer
from madkv.wire.ttls import wants_ttls

_IN_MEMORY = "this server keeps its pairs in memory; only a cluster can be backed up"


class BackupCommands(Handlers):
    """One connection's Backup and NoteBackup. The read views are kept in `madkv.server.backups`."""

    def responders(self) -> dict[bytes, Responder]:
        """Return the responder for each command."""
        return {
            codec.BACKUP: self._start_backup,
            codec.NOTE_BACKUP: partial(self._connection.start, self._note_backup, None),
        }

    def _start_backup(self, tag: bytes, box: Box) -> None:
        self._authoriser.check_backup(is_first_page=b"cursor" not in box)
        self._connection.start(self._backup, None, tag, box)

    async def _backup(self, box: Box) -> bytes:
        backups = self._service.backups
        if backups is None:
            raise InvalidArgument(_IN_MEMORY)
        waits = box.get(b"waits") == b"True"
        if b"cursor" in box:
            page = await backups.resume(take_integer(box, b"cursor"), self._connection, waits=waits)
            self._meter.read(() if waits else (b"",))
            return page
        keys = KeyRange(box.get(b"start", b""), box.get(b"before"))
        check_scan(keys.start, b"")
        authorise = partial(self._authoriser.check_range, keys.start, keys.end)
        return await backups.begin(
            self._connection, self._service.watches, keys, authorise, waits=waits, with_ttls=wants_ttls(box)
        )

    async def _note_backup(self, box: Box) -> bytes:
        self._authoriser.check_backup(is_first_page=False)
        self._authoriser.check_range(b"", None)
        if self._service.last_backup is None:
            raise InvalidArgument(_IN_MEMORY)
        await self._service.last_backup.note()
        return b""
