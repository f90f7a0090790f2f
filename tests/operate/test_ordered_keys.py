"""An export holds plain values, and after its import, `put_next` goes on behind the exported keys."""

import time

import pytest

from madkv import BlockingClient
from madkv.shell.jsonl import format_line
from madkv.wire.transactions import token_at
from madkv.wire.versions import numbered_key
from tests.processes import madkv
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.gate


def test_appends_after_an_import_sort_behind_its_keys(tmp_path):
    """The keys are those of a restored store, whose counter is far ahead of a new one's."""
    key = numbered_key(b"log/", token_at(time.time() - 1))
    (path := tmp_path / "export").write_bytes(format_line(key, b"imported", 0))
    with Cluster.local(tmp_path / "cluster", 1, None) as cluster, BlockingClient(managers=cluster.address) as client:
        assert madkv("import", path, "--address", cluster.address).returncode == 0
        later = client.put_next(b"log/", b"later")
        assert later > key
        exported = madkv("export", "--address", cluster.address).stdout
        assert exported.encode() == path.read_bytes() + format_line(later, b"later", 0)
