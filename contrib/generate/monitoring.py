"""Generate docs/reference/metrics.md and read the shipped Prometheus queries."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml  # installed as a dependency of schemathesis

from broker.wire.monitoring.metrics import PREFIX, Metric
from contrib.generate.markdown_tables import render_markdown_table

CONTRIB = Path(__file__).parents[2] / "contrib"
ALERTS = CONTRIB / "prometheus" / "alerts.yml"
DASHBOARD = CONTRIB / "grafana" / "certmesh.json"
HISTOGRAM = ("_bucket", "_sum", "_count")


def render_metrics_table() -> str:
    """Return the table of all metrics."""
    rows = (
        (
            f"`{metric.prometheus_name}`",
            "gauge" if metric.kind == "info" else metric.kind,
            ", ".join(metric.labels) or "-",
            metric.meaning,
        )
        for metric in Metric
    )
    return render_markdown_table(("Name", "Type", "Labels", "Meaning"), rows)


def load_alert_rules() -> list[dict[str, Any]]:
    """Return the rules in alerts.yml."""
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    alert_rules: list[dict[str, Any]] = group["rules"]
    return alert_rules


def iter_promql_expressions() -> Iterator[str]:
    """Yield every PromQL expression in the alert rules and the Grafana dashboard."""
    yield from (rule["expr"] for rule in load_alert_rules())
    dashboard = json.loads(DASHBOARD.read_text())
    for panel in dashboard["panels"]:
        yield from (target["expr"] for target in panel.get("targets", ()))
    yield from (item["expr"] for item in dashboard["annotations"]["list"])
    queries = (item["query"] for item in dashboard["templating"]["list"])
    yield from (query["query"] for query in queries if isinstance(query, dict))


def extract_metric_names(expression: str) -> set[str]:
    """Return the metric names used in an expression."""
    return set(re.findall(rf"\b{PREFIX}\w+", expression))


def list_exported_metric_names() -> set[str]:
    """Return every metric name that a scrape can contain."""
    plain = {metric.prometheus_name for metric in Metric if metric.kind != "histogram"}
    histograms = {metric.prometheus_name for metric in Metric if metric.kind == "histogram"}
    return plain | {name + suffix for name in histograms for suffix in HISTOGRAM}
