"""The reference of the Prometheus metrics.

It runs the product's collectors on mocks that have every optional part. tests/monitor/test_daemons.py checks that real
nodes export the same metrics.
"""

from collections.abc import Iterable
from pathlib import Path
from unittest.mock import MagicMock

from prometheus_client.core import Metric

from madkv.gateway.monitor import _Metrics
from madkv.histogram import Histogram
from madkv.monitor.metrics import LABELLED, _Daemon, _Pauses
from tools.docs.markdown import document, table

TEXT = Path(__file__).with_suffix(".md")
"""The page's prose, with a placeholder for each table."""
SUFFIXES = {"counter": "_total", "info": "_info"}
EXPORTED_TYPES = {"info": "gauge"}
"""The text format of `/metrics` has no info type."""


def page() -> str:
    """Return docs/reference/metrics.md."""
    text = TEXT.read_text(encoding="utf-8").strip()
    nodes = of_nodes()
    copied = sorted(name.replace(LABELLED, "madkv_") for name in nodes if name.startswith(LABELLED))
    text = text.replace("{copied}", ", ".join(f"`{name}`" for name in copied))
    originals = {name: metric for name, metric in nodes.items() if not name.startswith(LABELLED)}
    blocks = [text.replace("{nodes}", _table(originals)).replace("{gateway}", _table(_of_gateway()))]
    return document(
        "Metrics", "madkv/monitor/metrics.py, madkv/gateway/monitor.py and metrics.md in tools/docs", blocks
    )


def of_nodes() -> dict[str, Metric]:
    """Return every metric that a manager or a server can export, by its name in `/metrics`."""
    node = MagicMock()
    node.service.status.return_value.__contains__.return_value = True
    node.storage.file.commit_times = node.storage.file.sync_times = node.storage.batch_entries = Histogram()
    daemon = _Daemon("s0", lambda: [node], dict)
    of_leader = list(daemon.collect())
    node.replica.core.led_term = None
    return _by_name([*of_leader, *daemon.collect(), *_Pauses().collect()])


def _of_gateway() -> dict[str, Metric]:
    return _by_name(_Metrics(MagicMock(batch_seconds=Histogram()), MagicMock()).collect())


def _by_name(metrics: Iterable[Metric]) -> dict[str, Metric]:
    return {metric.name + SUFFIXES.get(metric.type, ""): metric for metric in metrics}


def _table(metrics: dict[str, Metric]) -> str:
    rows = [
        (f"`{name}{_labels(each)}`", EXPORTED_TYPES.get(each.type, each.type), each.documentation)
        for name, each in sorted(metrics.items())
    ]
    return table(("metric", "type", "meaning"), rows)


def _labels(metric: Metric) -> str:
    """Return the names of the labels, in braces. An info metric has them only in its sample."""
    names = metric.samples[0].labels if metric.type == "info" else vars(metric)["_labelnames"]
    return "{" + ",".join(names) + "}" if names else ""
