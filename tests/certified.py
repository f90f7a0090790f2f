"""Valid and invalid test certificates, and line clients that present them."""

import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

from madkv.model.roles import name_of
from madkv.pki import authority
from madkv.pki.authority import Authority, files
from madkv.tls import TLSFiles
from tests.processes import Process

LOOPBACK = "127.0.0.1"
NODES = ("s0", "s0.0", "s0.1", "s0.2", "m.0")


class Certificates:
    """Certificates for some nodes, a client and an operator, plus an expired one and a set from another CA."""

    def __init__(self, root: Path, nodes: Iterable[str] = NODES) -> None:
        self.directory = root / "certificates"
        authority.make(self.directory, {node: [LOOPBACK] for node in nodes}, ["client"])
        self._authority = Authority(self.directory)
        self.issue("expired", "madkv://client/expired", days=-1, is_node=False)
        other = root / "other"
        authority.make(other, {"s0": [LOOPBACK]}, ["client"])
        theirs, mine = files(other, "client"), self.of("client")
        self.of_another_ca = TLSFiles(mine.ca, theirs.certificate, theirs.key)
        """Signed by another CA, but trusts ours."""
        self.trusting_another_ca = TLSFiles(theirs.ca, mine.certificate, mine.key)

    def of(self, name: str) -> TLSFiles:
        """Return the TLS files of a node or client."""
        return files(self.directory, name)

    def words(self, name: str) -> list[str]:
        """Return a node's or client's TLS files as command-line options."""
        return authority.options_of(self.directory, name)

    def issue(
        self,
        file: str,
        uri: str,
        hosts: Iterable[str] = (),
        days: int = 365,
        is_node: bool = True,
        age_days: int = 1,
    ) -> TLSFiles:
        """Issue another certificate from the same CA."""
        self._authority.issue(self.directory, file, uri, hosts, days, is_node, age_days)
        return self.of(file)

    def renew(self, node: str, days: int = 365, age_days: int = 1, host: str = LOOPBACK) -> None:
        """Replace the certificate and key of a node."""
        new = self.issue(f"{node}-new", name_of(node), [host], days, age_days=age_days)
        old = self.of(node)
        Path(new.key).rename(old.key)
        Path(new.certificate).rename(old.certificate)


def options(tls: TLSFiles) -> list[str]:
    """Format TLS files as command-line options."""
    return ["--tls-ca", tls.ca, "--tls-cert", tls.certificate, "--tls-key", tls.key]


def line_client(scratch: Path, *words: str) -> Process:
    """Start a line client that makes one call and reports on stderr what it is waiting for."""
    lines = scratch / "lines"
    lines.write_text("GET key\n")
    command = shlex.join([sys.executable, "-m", "madkv.client", *words])
    return Process(["/bin/sh", "-c", f"exec {command} < {shlex.quote(str(lines))}"])
