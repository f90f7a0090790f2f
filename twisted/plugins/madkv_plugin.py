"""`twistd madkv-server`, `madkv-manager` and `madkv-start`, found by Twisted on the Python path.

No `__init__.py` may stand beside this file.
"""

from twisted.application.service import ServiceMaker

from madkv.errors import Rejected
from madkv.system.posix import require_posix


class _Daemon(ServiceMaker):
    @property
    def options(self) -> type:
        """The class of the daemon's options. Twisted asks for it only if the daemon is named on its command line."""
        try:
            require_posix("this server")
        except Rejected as error:
            raise SystemExit(f"{self.tapname}: {error}") from None
        return super().options


madkv_server = _Daemon("MadKV server", "madkv.tap.server", "A MadKV server.", "madkv-server")
madkv_manager = _Daemon("MadKV manager", "madkv.tap.manager", "A manager of a MadKV cluster.", "madkv-manager")
madkv_start = _Daemon("MadKV machine", "madkv.tap.machine", "A machine of a MadKV store.", "madkv-start")
