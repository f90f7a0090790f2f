"""Prometheus alert rules. `alerts.yml` and `trends.yml` are run with promtool, if it is installed."""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.monitor.daemons import RULES, alert_expressions
from tests.needs import need

PLAYED = "alerts.yml", "trends.yml"
TARGET_LABELS = "call", "cluster", "error", "group", "node", "replica", "state", "version"
"""Labels that a target may have, and that MadKV's metrics have too."""


def read(played: str) -> Any:
    """Return a file of tests with all scalars as text. Otherwise a series such as `0x40` would become 64."""
    return yaml.load(Path(__file__).with_name(played).read_text(), yaml.BaseLoader)


def scraped(labels: dict[str, str], value: str) -> dict[str, str]:
    """Return a series' labels as Prometheus stores them, if its target has all TARGET_LABELS with this value."""
    renamed = {f"exported_{name}" if name in TARGET_LABELS else name: text for name, text in labels.items()}
    return renamed | dict.fromkeys(TARGET_LABELS, value.format_map(labels))


def label_the_targets(test: Any, value: str) -> None:
    """Add the targets' labels to a test's series and expected alerts. The expected summaries stay the same."""
    for each in test["input_series"]:
        labels = scraped(dict(re.findall(r'(\w+)="(.*?)"', each["series"])), value)
        listed = ", ".join(f'{name}="{text}"' for name, text in labels.items())
        each["series"] = f"{each['series'].partition('{')[0]}{{{listed}}}"
    for check in test["alert_rule_test"]:
        for alert in check.get("exp_alerts", ()):
            if "instance" in alert["exp_labels"]:
                alert["exp_labels"] = scraped(alert["exp_labels"], value)
                if check["alertname"] in ("MadKVCallsSlow", "MadKVDiskFills", "MadKVNoRoomForSnapshot"):
                    del alert["exp_labels"]["group"]  # These rules add up the groups of a machine.


@pytest.mark.gate
@pytest.mark.parametrize(
    "value",
    [pytest.param("", marks=pytest.mark.slow), pytest.param("production", marks=pytest.mark.slow), "of-{instance}"],
    ids=["no labels", "equal", "different"],
)
@pytest.mark.parametrize("played", PLAYED)
def test_alerts_fire_for_the_right_cluster_whatever_labels_the_targets_have(
    played: str, value: str, tmp_path: Path
) -> None:
    need("promtool")
    tests = read(played)
    interval = tests["evaluation_interval"]
    (tmp_path / RULES.name).write_text(RULES.read_text().replace("interval: 5s", f"interval: {interval}"))
    if value:
        for test in tests["tests"]:
            label_the_targets(test, value)
    (tmp_path / played).write_text(yaml.safe_dump(tests))
    done = subprocess.run(["promtool", "test", "rules", tmp_path / played], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_fires_in_a_test() -> None:
    checks = [check for played in PLAYED for test in read(played)["tests"] for check in test["alert_rule_test"]]
    assert {check["alertname"] for check in checks if "exp_alerts" in check} == set(alert_expressions())


def test_alerts_are_evaluated_often_and_keep_clusters_apart() -> None:
    """This test does not need promtool."""
    text = RULES.read_text()
    interval = re.search(r"^  - name: madkv\n    interval: (\d+)s", text, re.M)
    assert interval is not None and int(interval[1]) <= 5, "each alert is late by up to this time"
    groups = re.findall(r"\b(?:by|on) \((.*?)\)", text)
    assert len(groups) >= 4
    assert all(re.fullmatch(r"madkv_cluster(, madkv_\w+)*", labels) for labels in groups), groups
    for expression in alert_expressions().values():
        assert not re.search(r"\b(max|min|sum|avg|count)\(", expression), f"it mixes clusters: {expression}"
        assert ("madkv_cluster" in expression) == ("madkv_labelled_" in expression), expression
        assert ("predict_linear" in expression) == ("present_over_time" in expression), "a trend needs hours of data"


def test_every_alert_has_a_severity() -> None:
    for rule in RULES.read_text().split("- alert: ")[1:]:
        assert re.search(r"^ +labels: \{severity: (critical|warning)\b", rule, re.M), rule
