"""Parses Prometheus metrics and compares two scrapes."""

import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from tests.support.mesh.in_process_broker import InProcessBroker
from workers.console.prometheus_collector import render_prometheus_text

Samples = dict[str, dict[tuple[tuple[str, str], ...], float]]
"""Sample values, keyed by sample name and then by labels."""

ROOT = Path(__file__).parents[2]
SAMPLE_SUFFIXES = ("", "_count")
"""A histogram has no sample under its bare name, so `_count` represents it."""


def parse_prometheus_samples(text: str) -> Samples:
    """Parse the Prometheus text format."""
    samples: Samples = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            samples.setdefault(sample.name, {})[tuple(sorted(sample.labels.items()))] = sample.value
    return samples


def scrape_metrics(broker: InProcessBroker) -> Samples:
    """Return the broker's current metrics."""
    view = broker.ask(Service.CONSOLE, GetMetrics(), MetricsView)
    return parse_prometheus_samples(render_prometheus_text(view).decode())


def get_metric_value(samples: Samples, metric: Metric, **labels: str) -> float | None:
    """Return the value of one time series, or None if it does not exist."""
    for suffix in SAMPLE_SUFFIXES:
        series = samples.get(metric.prometheus_name + suffix)
        if series is not None:
            return series.get(tuple(sorted(labels.items())))
    return None


def find_changed_metrics(before: Samples, after: Samples) -> set[Metric]:
    """Return the metrics whose values differ between two scrapes."""
    return {
        metric
        for metric in Metric
        if any(
            before.get(metric.prometheus_name + end) != after.get(metric.prometheus_name + end)
            for end in SAMPLE_SUFFIXES
        )
    }


def asserts_metrics_change(
    *metrics: Metric,
) -> Callable[[Callable[..., tuple[Samples, Samples]]], Any]:
    """Decorate a test that returns two scrapes, asserting that `metrics` differ between them."""

    def decorate(test: Callable[..., tuple[Samples, Samples]]) -> Any:
        @functools.wraps(test)
        def run_and_compare_scrapes(*args: Any, **kwargs: Any) -> None:
            unchanged = set(metrics) - find_changed_metrics(*test(*args, **kwargs))
            assert not unchanged, f"these metrics did not change: {unchanged}"

        return run_and_compare_scrapes

    return decorate


def find_tested_metrics() -> set[Metric]:
    """Return the metrics that the `asserts_metrics_change` decorators of all tests name."""
    sources = (path.read_text("utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    marks = (
        re.findall(r"^@asserts_metrics_change\(([^)]*)", text, re.MULTILINE) for text in sources
    )
    return {Metric[name] for mark in marks for name in re.findall(r"Metric\.(\w+)", " ".join(mark))}
