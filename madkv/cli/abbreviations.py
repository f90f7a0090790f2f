"""Keeps released abbreviations of options working, such as `madkv start --p`, when a command gains similar options."""

import argparse
from typing import Any

_TLS = "tls-ca tls-cert tls-key"
_RELEASED = {
    "start": f"alone dir http insecure join new prepare secret secure {_TLS}",
    "invite": "dir",
    "certificates": "ca clients days dir join manager-p2ps managers secret server server-p2ps server-rf servers",
    **dict.fromkeys(("shell", "watch"), f"managers server {_TLS}"),
    "client": f"exit-on-error managers server {_TLS}",
    "lock": f"managers seconds server wait {_TLS}",
    **dict.fromkeys(("replace-disk", "remove", "move", "finish-upgrade"), f"managers {_TLS}"),
    "status": f"json managers {_TLS}",
    "backup": f"force managers {_TLS}",
    "restore": f"managers resume {_TLS}",
    "check": "json",
    "transfer-leader": f"group managers {_TLS}",
    "cluster up": "http managers partitions rf root tls",
    "cluster down": "keep root",
    **{f"cluster {name}": "root" for name in ("status", "kill-node", "start-node", "replace-disk", "rolling-restart")},
}
"""The long options of each command in release 846bc90, apart from --help."""


class Parser(argparse.ArgumentParser):
    """Resolves an ambiguous abbreviation to the released option that it matches, if there is exactly one.

    The parsers of subcommands inherit this class.
    """

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        matches = super()._get_option_tuples(option_string)
        names = ["help", *_RELEASED.get(self.prog.partition(" ")[2], "").split()]
        released = [match for match in matches if match[1].removeprefix("--") in names]
        return released if len(released) == 1 else matches
