"""Convert the broker's metrics to Prometheus metric families.

A scrape uses a single broker reply, so all of its series are a consistent snapshot.
"""

import functools
import platform
import ssl
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import override

from prometheus_client import generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.core import (
    Metric as Family,
)
from prometheus_client.registry import Collector

from broker.common.runtime.version import get_installed_version
from broker.wire.codec import WIRE_VERSION
from broker.wire.monitoring.metrics import HostMetrics, Metric, MetricSample, MetricsView

TOTAL = "_total"
"""prometheus-client appends this suffix to counter names itself."""


def render_prometheus_text(view: MetricsView) -> bytes:
    """Render the metrics in the Prometheus text format, version 0.0.4."""
    return generate_latest(MetricsViewCollector(view))


class MetricsViewCollector(Collector):
    """Yields every metric that has at least one series, in the order of `Metric`."""

    def __init__(self, view: MetricsView) -> None:
        self._view = view

    @override
    def collect(self) -> Iterable[Family]:
        """Yield the metric families."""
        series: dict[str, list[MetricSample]] = {}
        for sample in (
            _build_version_info_sample(),
            *self._view.readings,
            *_iter_per_host_samples(self._view.hosts),
        ):
            series.setdefault(sample.metric, []).append(sample)
        for metric in Metric:
            if metric.name in series:
                yield _build_metric_family(metric, series[metric.name])


def _build_metric_family(metric: Metric, samples: list[MetricSample]) -> Family:
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(
            metric.prometheus_name, metric.meaning, labels=metric.labels
        )
        for sample in samples:
            histogram.add_metric(
                sample.labels, _compute_cumulative_buckets(metric, sample), sample.value
            )
        return histogram
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    family = kind(metric.prometheus_name.removesuffix(TOTAL), metric.meaning, labels=metric.labels)
    for sample in samples:
        family.add_metric(sample.labels, sample.value)
    return family


def _compute_cumulative_buckets(metric: Metric, sample: MetricSample) -> list[tuple[str, float]]:
    """Return the cumulative histogram buckets with their upper bounds."""
    bounds = (*map(str, metric.bounds_s), "+Inf")
    return list(zip(bounds, accumulate(sample.buckets), strict=True))


def _iter_per_host_samples(hosts: Iterable[HostMetrics]) -> Iterator[MetricSample]:
    """Yield a sample for each known per-host value."""
    for line in hosts:
        host = (line.host,)
        values = (
            (Metric.CERTIFICATE_NOT_AFTER_TIMESTAMP_SECONDS, (*host, line.role), line.not_after),
            (Metric.CERTIFICATE_NOT_BEFORE_TIMESTAMP_SECONDS, host, line.not_before),
            (Metric.CERTIFICATE_RENEWAL_TIMESTAMP_SECONDS, host, line.renew_at),
            (Metric.RENEWAL_LAST_SUCCESS_TIMESTAMP_SECONDS, host, line.issued_at),
            (Metric.CERTIFICATE_SERVED_MATCH, host, line.served),
            (Metric.MEMBER_LAST_SEEN_TIMESTAMP_SECONDS, host, line.seen_at),
            (Metric.MEMBER_CLOCK_SKEW_SECONDS, host, line.skew_s),
        )
        for metric, labels, value in values:
            if value is not None:
                yield MetricSample(metric.name, labels, value)


@functools.cache
def _build_version_info_sample() -> MetricSample:
    versions = (
        get_installed_version(),
        platform.python_version(),
        ssl.OPENSSL_VERSION,
        str(WIRE_VERSION),
    )
    return MetricSample(Metric.BUILD_INFO.name, versions, 1)
