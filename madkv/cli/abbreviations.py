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
"""The long options of each command in the third release of 0.1.0, apart from --help."""
_STORE = f"address dir managers {_TLS}"
_ADDED = {
    "start": "allow-partial-transactions like listen log-format log-level partitions peers secret-file splits tls-name",
    "invite": "read write",
    "certificates": "refresh",
    **dict.fromkeys(("shell", "watch", "client", "lock", "transfer-leader"), _STORE),
    **dict.fromkeys(("replace-disk", "remove", "move", "finish-upgrade", "revoke"), _STORE),
    "status": f"nodes {_STORE}",
    "backup": f"without-ttl-keys {_STORE}",
    "restore": f"age {_STORE}",
    "new-ca": f"secret-file {_STORE}",
    "allow": f"cert read write {_STORE}",
    "access": f"close json load {_STORE}",
}
"""The further long options of each command in version 0.2.0. `put` and its kind accept no abbreviations."""


class Parser(argparse.ArgumentParser):
    """Resolves an ambiguous abbreviation as the first release did in which it matched exactly one option.

    The parsers of subcommands inherit this class.
    """

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        matches = super()._get_option_tuples(option_string)
        names = ["help"]
        for release in (_RELEASED, _ADDED):
            names += release.get(self.prog.partition(" ")[2], "").split()
            released = [match for match in matches if match[1].removeprefix("--") in names]
            if len(released) == 1:
                return released
        return matches
