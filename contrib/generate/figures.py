"""Render the manual's tables of figures from `bench/results.json`."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

import msgspec

from bench import report
from contrib.generate.markdown_tables import render_markdown_table

ROLES = {
    "member": "Member",
    "primary": "Primary",
    "paired": "Primary with a standby",
    "standby": "Standby",
}
TIMES = {
    "renewal": "One renewal, from new key to installation, without hooks",
    "standby_lag": "Time until a change is durable on a standby",
    "handover": "Planned handover, from the command to the first new certificate",
    "failover": "Failover, from a crash to the first new certificate",
    "start": "`certmesh up`",
    "stop": "`certmesh down`",
    "broker_restart": "Restart of the broker after `kill -9`",
    "worker_restart": "Restart of a worker after `kill -9`",
    "hung_worker_restart": "Replacement of a worker that hangs",
    "check_added": "Time that the revocation check adds to a request through Caddy",
    "timer_run_cpu": "CPU time of a timer member's run",
}
RATES = {
    "renewals_per_s": "Renewals over mutual TLS",
    "step_ca_renewals_per_s": "The same with step-ca",
    "acme_per_s": "ACME certificates",
    "step_ca_acme_per_s": "The same with step-ca, which validates a challenge for each",
    "checks_per_s": "Revocation checks through one gateway",
    "four_workers_ratio": "Renewals of slow members by four workers, relative to one worker",
}
DISK = {
    "ledger_size": "Ledger",
    "archive_per_year": "Archive, for each year",
}
COPIES = {
    "copies_30d_written": "Daily writes on a keeper, with 30-day certificates",
    "copies_30d_change_delay": "Delay of an operator's change",
    "copies_30d_sign_in_delay": "Delay of an SSH or sign-in certificate",
    "copies_1d_written": "Daily writes on a keeper, with one-day certificates",
    "copies_1d_change_delay": "Delay of an operator's change",
    "copies_1d_sign_in_delay": "Delay of an SSH or sign-in certificate",
}
FLEET = {
    "fleet_memory": "Memory of the primary",
    "fleet_cpu": "Its share of one core",
    "fleet_handover_cpu": "The same while every member fetches a new trust bundle",
    "fleet_failed_heartbeats": "Failed heartbeats",
}
SITES = {
    "site_add_ratio": "CPU time of `cert add --allow`, relative to a host with 5 sites",
    "site_doctor_ratio": "The same for `doctor`",
    "site_inspection_cpu": "Share of one core for the regular inspection",
    "apply_many": "`cert apply` of 50 new guarded sites",
    "apply_many_ratio": "The same, relative to one site",
    "apply_unchanged_ratio": "CPU time of a run without changes, relative to `status`",
}
PAGES = {
    "page_cpu": "CPU time of the slowest page",
    "page_cpu_ratio": "The highest for any page, relative to 50 people and 20 sites",
}
PROXIES = {
    "guard_nginx_ratio": "CPU time that the guard adds behind nginx, relative to oauth2-proxy",
    "guard_nginx_kept_peer_ratio": "The same if nginx keeps its connections to oauth2-proxy",
    "guard_caddy_ratio": "The same behind a Caddy that may keep its connections to the check",
    "guard_caddy_unkept_ratio": "The same behind one that may not, as before 2.11.5",
    "open_site_nginx_ratio": "CPU time of nginx for an open site, relative to one written by hand",
    "open_site_caddy_ratio": "The same for Caddy",
}
REGRESSION_CHECKS = (
    "list_check_ratio",
    "container_memory_ratio",
    "container_cpu_ratio",
    "cert_list_cpu_ratio",
    "start_cpu_ratio",
    "rekey_cpu_ratio",
    "renewal_ratio",
    "member_memory_ratio",
    "primary_memory_ratio",
    "member_cpu_ratio",
    "primary_cpu_ratio",
)
"""The results that compare the checkout with an earlier commit. The manual leaves them out."""
HEADLINES = {
    "primary_memory": "Memory of an idle CA",
    "renewal": "Renewal, from new key to installed certificate",
    "failover": "Time until a standby replaces a failed CA",
}
TABLES = {
    "time-figures": TIMES,
    "rate-figures": RATES,
    "disk-figures": DISK,
    "copy-figures": COPIES,
    "site-figures": SITES,
    "page-figures": PAGES,
    "proxy-figures": PROXIES,
    "fleet-figures": FLEET,
}
ROLE_FIGURES = ("memory", "cpu", "written")


def describe_mixture(runs: Mapping[str, report.BenchmarkRun]) -> str:
    """Say why the results cannot stand side by side, or return "" if they are from one run.

    Everything that is saved beside a benchmark's results says where they are from, and must agree.
    """
    origins = [msgspec.structs.asdict(run) for run in runs.values()]
    differences = [
        f"{field} ({', '.join(sorted(values))})"
        for field in report.BenchmarkRun.__struct_fields__
        if field != "results" and len(values := {repr(origin[field]) for origin in origins}) > 1
    ]
    if not differences:
        return ""
    return (
        f"refusing to update the figures: the results in {report.RESULTS.name} differ in "
        f"{' and '.join(differences)}. Run `make bench` to measure all of them at once."
    )


def get_generators() -> dict[str, Callable[[], str]]:
    """Map each section marker to its generator."""
    return {
        "measured-on": _render_origin,
        "role-figures": _render_roles,
        "headline-figures": _render_headlines,
        **{mark: partial(_render_table, labels) for mark, labels in TABLES.items()},
    }


def _load() -> dict[str, tuple[str, report.BenchmarkResult]]:
    """Return each result by its name, with its benchmark."""
    runs = report.read().items()
    return {result.name: (benchmark, result) for benchmark, run in runs for result in run.results}


def _render_origin() -> str:
    return f"{_describe_machine()}\nA figure is a single sample, unless its row calls it a median."


def _describe_machine() -> str:
    (machine,) = {run.machine for run in report.read().values()}
    return f"Measured on {machine}."


def _render_roles() -> str:
    results = _load()
    rows = (
        (label, *(_format_value(results[f"{role}_{name}"][1]) for name in ROLE_FIGURES))
        for role, label in ROLES.items()
    )
    return render_markdown_table(("Idle node", "Memory", "Share of one core", "Daily writes"), rows)


def _render_headlines() -> str:
    results = _load()
    rows = ((label, _format_value(results[name][1])) for name, label in HEADLINES.items())
    table = render_markdown_table(("Measurement", "Result"), rows).rstrip()
    return f"{table}\n\n{_describe_machine()}"


def _render_table(labels: dict[str, str]) -> str:
    return render_markdown_table(("Measurement", "Result", "Method"), _iter_rows(labels))


def _iter_rows(labels: dict[str, str]) -> Iterator[tuple[str, str, str]]:
    results = _load()
    for name, label in labels.items():
        benchmark, result = results[name]
        method = f"[{benchmark}](../contributing/benchmarks.md#{benchmark})"
        if result.samples > 1:
            method += f", median of {result.samples}"
        yield label, _format_value(result), method


def _format_value(result: report.BenchmarkResult) -> str:
    """Round to two digits, or to a whole number above 100. A ratio keeps two decimals."""
    if result.name.endswith("_ratio"):
        return f"{result.value:.2f}"
    number = f"{result.value:,.0f}" if result.value >= 99.5 else f"{result.value:.2g}"
    return f"{number} {result.unit}" if result.unit.isalpha() else number + result.unit
