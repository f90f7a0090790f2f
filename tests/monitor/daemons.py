"""Helpers for querying the HTTP port of real daemons."""

import json
import urllib.error
import urllib.request
from typing import Any

import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.processes import ROOT

SECONDS_MAX = 60.0
ONLY_WITH_TLS = ("madkv_certificate_expires_timestamp_seconds", "madkv_certificate_due_timestamp_seconds")
"""Metrics exported only with TLS."""

Samples = dict[str, dict[tuple[tuple[str, str], ...], float]]
"""Values by sample name and sorted labels."""
RULES = ROOT / "contrib" / "prometheus" / "madkv.rules.yml"


def alert_expressions() -> dict[str, str]:
    """Return the expression of each supplied alert, by its name."""
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule["expr"] for rule in group["rules"]}


def get(url: str, path: str = "", method: str = "GET") -> tuple[int, dict[str, str], str]:
    """Return the status, the headers (with lower-case names) and the body."""
    request = urllib.request.Request(url.rstrip("/") + "/" + path.lstrip("/"), method=method)
    try:
        with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
            return (
                answer.status,
                {name.lower(): value for name, value in answer.headers.items()},
                answer.read().decode(),
            )
    except urllib.error.HTTPError as error:
        with error:
            return error.code, {name.lower(): value for name, value in error.headers.items()}, error.read().decode()


def get_json(url: str, path: str) -> tuple[int, Any]:
    """Return the status and the decoded body."""
    code, headers, body = get(url, path)
    assert headers["content-type"] == "application/json", body
    return code, json.loads(body)


def samples(url: str) -> Samples:
    """Scrape and parse a daemon's metrics, as Prometheus would."""
    code, headers, body = get(url, "/metrics")
    assert (code, headers["content-type"]) == (200, "text/plain; version=0.0.4; charset=utf-8")
    found: Samples = {}
    for family in text_string_to_metric_families(body):
        assert family.documentation, family.name
        for sample in family.samples:
            labels = tuple(sorted(sample.labels.items()))
            assert labels not in found.setdefault(sample.name, {}), f"{sample.name} {labels} comes twice"
            found[sample.name][labels] = sample.value
    return found


def value(found: Samples, name: str, **labels: str) -> float:
    """Return the value of one sample."""
    return found[name][tuple(sorted(labels.items()))]
