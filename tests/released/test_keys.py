"""`keys`, `count` and `madkv list` work with a released server, which ignores the request to omit the values."""

import pytest

from madkv import BlockingClient
from madkv.wire.pages import PageRange
from tests.processes import Process, madkv
from tools.harness import released

pytestmark = pytest.mark.gate


@pytest.mark.usefixtures("git_history")
def test_an_older_server_lists_and_counts_keys() -> None:
    twistd = released.twistd(released.shared(released.FIFTH))
    with Process([*twistd, "madkv-server", "--listen", "127.0.0.1:0"]) as server:
        address = server.wait_for(r"serving clients on (\S+:\d+)")[1]
        with BlockingClient(address) as store:
            store.put_many(dict.fromkeys("abcd", bytes(200_000)))
            assert list(store.keys(start="b")) == [b"b", b"c", b"d"] and store.count() == 4
            page, _ = store._call(lambda path: path.run(path.calls.page(PageRange(b"", None, keys_only=True))))
            assert page[0][1], "this server is not an older one"
        assert madkv("list", "--address", address).stdout == "a\nb\nc\nd\n"
