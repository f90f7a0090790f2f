"""The status page of a TLS cluster is plain HTTP, and the node polls its peers with its own certificate."""

import time
from pathlib import Path

import pytest

from madkv.tls import VARIABLES
from tests.monitor.daemons import ONLY_WITH_TLS, get, get_json, samples, value
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.gate
def test_a_tls_node_serves_its_page_and_certificate_expiry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster.local(tmp_path, 1, 3, 1, tls=True, http=True) as cluster:
        for name in ("m.0", "s0.1"):
            node = cluster.shape.node(name)
            assert cluster.terminate(node)
            with monkeypatch.context() as without:
                for variable in VARIABLES:
                    without.delenv(variable)
                cluster.start(node)
            cluster.wait_until_caught_up(node)
            url = cluster.shape.pages()[node]
            assert url.startswith("http://")
            wait_until(lambda url=url: get_json(url, "/cluster.json")[1]["well"])  # a poll may be a second old
            _, view = get_json(url, "/cluster.json")
            assert view["well"], view["ailments"]
            assert [each["answers"] for group in view["groups"] for each in group["nodes"]] == [True] * 4
            assert get(url, "/healthz")[0] == 200
            expires, due = ((value(samples(url), name) - time.time()) / 86_400 for name in ONLY_WITH_TLS)
            assert 364 < expires < 366
            assert round(expires - due) == 30
            assert value(samples(url), "madkv_program_certificates_due") == 0
