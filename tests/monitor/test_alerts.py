"""Prometheus alert rules. `alerts.yml` and `trends.yml` are run with promtool, if it is installed."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.monitor.daemons import RULES
from tests.needs import need


@pytest.mark.gate
@pytest.mark.parametrize("played", ["alerts.yml", "trends.yml"])
def test_alerts_fire_for_the_right_cluster(played: str, tmp_path: Path) -> None:
    need("promtool")
    interval = "5s" if played == "alerts.yml" else "1m"
    (tmp_path / RULES.name).write_text(RULES.read_text().replace("interval: 5s", f"interval: {interval}"))
    shutil.copy(Path(__file__).with_name(played), tmp_path)
    done = subprocess.run(["promtool", "test", "rules", tmp_path / played], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_alerts_are_evaluated_often_and_keep_clusters_apart() -> None:
    """This test does not need promtool."""
    text = RULES.read_text()
    interval = re.search(r"^  - name: madkv\n    interval: (\d+)s", text, re.M)
    assert interval is not None and int(interval[1]) <= 5, "each alert is late by up to this time"
    expressions = re.findall(r"^ +expr: (.+)$", text, re.M)
    joins = re.findall(r"\bon \((.*?)\)", text)
    groups = re.findall(r"\bby \((.*?)\)", text)
    assert len(groups) >= 4
    assert set(joins) == {"job, instance"}, "two jobs may use the same address"
    assert all(labels.startswith("cluster, exported_cluster") for labels in groups), groups
    for expression in expressions:
        assert not re.search(r"\b(max|min|sum|avg|count)\(", expression), f"it mixes clusters: {expression}"
        across_nodes = [labels for labels in re.findall(r"\bby \((.*?)\)", expression) if "instance" not in labels]
        assert expression.count(" on (") >= len(across_nodes), f"it lacks the cluster's id: {expression}"
        assert ("predict_linear" in expression) == ("present_over_time" in expression), "a trend needs hours of data"


def test_every_alert_has_a_severity() -> None:
    for rule in RULES.read_text().split("- alert: ")[1:]:
        assert re.search(r"^ +labels: \{severity: (critical|warning)\b", rule, re.M), rule
