"""The configuration of a machine, which `madkv start`, `twistd madkv-start` and `twistd madkv-server` all build."""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

import attrs

from madkv.model.addresses import Address
from madkv.tls import TLSFiles, tls_files


@attrs.frozen(kw_only=True)
class StartOptions:
    """The options of `madkv start`, whose --help describes them. `command_line` checks and resolves them."""

    dir: Path
    address: Address | None = None
    listen: Address | None = None
    new: bool = False
    join: str | None = None
    peers: str | None = None
    alone: bool = False
    allow_partial_transactions: bool = False
    prepare: bool = False
    partitions: int | None = None
    splits: str | None = None
    like: str | None = None
    zone: str | None = None
    insecure: bool = False
    secure: bool = False
    secret: str | None = None
    secret_file: Path | None = None
    tls: TLSFiles | None = None
    tls_name: Sequence[str] = ()
    program: Sequence[str] = ()
    http: str | None = None
    log_format: str = "text"
    log_level: str | None = None
    log_file: str | None = None

    @classmethod
    def of(cls, parsed: argparse.Namespace) -> StartOptions:
        """Take what the parser of `madkv start` has returned. That has exported the TLS options to the environment."""
        given = {name: value for name, value in vars(parsed).items() if name in attrs.fields_dict(cls)}
        return cls(**given, tls=tls_files(None, None, None, os.environ))
