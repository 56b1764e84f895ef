"""In-process counters and histograms, which workers send to the broker with their heartbeats.

A worker's meter holds the increments since its last heartbeat, and the broker's meter holds the
totals since it started. Both use the same class, so merging is just addition.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable
from operator import add

import msgspec

from broker.wire.monitoring.metrics import Metric, MetricSample

SERIES_MAX = 500
"""Maximum number of series per meter. Label values may come from untrusted input."""
LABEL_LENGTH_MAX = 64
OTHER = "other"

SeriesKey = tuple[Metric, tuple[str, ...]]


class Histogram(msgspec.Struct):
    """The bucket counts and the sum of one histogram."""

    buckets: list[int]
    sum_s: float = 0.0


class MetricsRecorder:
    """Counters and histograms by metric and labels."""

    def __init__(self) -> None:
        self._counts: dict[SeriesKey, float] = {}
        self._histograms: dict[SeriesKey, Histogram] = {}

    def count(self, metric: Metric, *labels: str, by: float = 1) -> None:
        """Add to a counter."""
        key = self._get_series_key_or_overflow_key(metric, labels, self._counts)
        self._counts[key] = self._counts.get(key, 0) + by

    def observe_duration_ms(self, metric: Metric, took_ms: int, *labels: str) -> None:
        """Add one observation to a histogram."""
        histogram = self._get_histogram(metric, labels)
        duration_s = took_ms / 1000
        histogram.buckets[bisect_left(metric.bounds_s, duration_s)] += 1
        histogram.sum_s += duration_s

    def merge_samples(self, samples: Iterable[MetricSample]) -> None:
        """Add another recorder's samples, skipping unknown metrics and mismatched buckets.

        A process from another release may use different metrics or buckets.
        """
        for sample in samples:
            metric = Metric.__members__.get(sample.metric)
            if metric is None or len(sample.labels) != len(metric.labels):
                continue
            if metric.kind == "counter":
                self.count(metric, *sample.labels, by=sample.value)
            elif metric.kind == "histogram" and len(sample.buckets) == len(metric.bounds_s) + 1:
                histogram = self._get_histogram(metric, sample.labels)
                histogram.buckets = list(map(add, histogram.buckets, sample.buckets, strict=True))
                histogram.sum_s += sample.value

    def read(self) -> tuple[MetricSample, ...]:
        """Return a sample for every counter and histogram series."""
        counts = (MetricSample(m.name, labels, n) for (m, labels), n in self._counts.items())
        histogram = (
            MetricSample(m.name, labels, histogram.sum_s, tuple(histogram.buckets))
            for (m, labels), histogram in self._histograms.items()
        )
        return (*counts, *histogram)

    def read_and_reset_samples(self) -> tuple[MetricSample, ...]:
        """Return a sample for every series, and clear all counters and histograms."""
        samples = self.read()
        self._counts.clear()
        self._histograms.clear()
        return samples

    def _get_histogram(self, metric: Metric, labels: tuple[str, ...]) -> Histogram:
        histogram = self._histograms.get((metric, labels))
        if histogram is None:
            key = self._get_series_key_or_overflow_key(metric, labels, self._histograms)
            histogram = self._histograms.setdefault(
                key, Histogram([0] * (len(metric.bounds_s) + 1))
            )
        return histogram

    def _get_series_key_or_overflow_key(
        self, metric: Metric, labels: tuple[str, ...], known: Collection[SeriesKey]
    ) -> SeriesKey:
        """Return the key under which a metric with these label values is stored.

        Once `SERIES_MAX` is reached, new series are counted as `other`.
        """
        key = (metric, labels)
        if key in known:
            return key
        assert len(labels) == len(metric.labels), f"{metric.name} has the labels {metric.labels}"
        if len(self._counts) + len(self._histograms) >= SERIES_MAX:
            return metric, (OTHER,) * len(labels)
        return metric, tuple(label[:LABEL_LENGTH_MAX] for label in labels)
