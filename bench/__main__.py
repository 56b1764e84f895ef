"""`python -m bench [--only NAME ...]`: run benchmarks, then print and save the results."""

import os
import signal
import subprocess
import sys
from types import FrameType

from bench import (
    acme,
    backup_copies,
    command_cost,
    container_cost,
    cost_by_mesh_size,
    deployments,
    failover,
    fleet,
    gateway_mtls_throughput,
    last_release,
    ledger_growth,
    push_renewal,
    rejected_joins,
    renewal_latency,
    renewal_storm,
    resource_usage,
    revocation_check,
    startup_and_recovery,
    step_ca_renewal,
    timer_member,
)
from bench.report import BenchmarkResult, format_results_table, write

BENCHMARKS = {
    "mesh_port": gateway_mtls_throughput.measure_gateway_throughput,
    "fleet": fleet.measure_fleet,
    "fleet_ratio": fleet.compare_with_last_release,
    "check": revocation_check.measure_revocation_check,
    "check_rate": revocation_check.measure_rate_against_baseline,
    "beside": step_ca_renewal.measure_renewal_against_step_ca,
    "acme": acme.measure_acme_issuance,
    "refusals": rejected_joins.measure_rejected_join_cost,
    "pool": startup_and_recovery.measure_startup_and_recovery,
    "weight": resource_usage.measure_node_resource_usage,
    "release": last_release.compare,
    "aged": resource_usage.measure_usage_after_renewals_and_handover,
    "commands": command_cost.measure_command_cost,
    "deployments": deployments.measure_idle_cost_of_deployments,
    "containers": container_cost.measure,
    "timer": timer_member.measure_timer_member,
    "failover_ratio": last_release.compare_failover,
    "failover": failover.measure_replication_and_failover,
    "renewing": renewal_latency.measure_renewal_latency,
    "growth": cost_by_mesh_size.measure_cost_by_mesh_size,
    "storm": renewal_storm.measure_renewal_storm,
    "sweep": push_renewal.measure_push_renewal,
    "years": ledger_growth.measure_ledger_growth,
    "copies": backup_copies.measure,
}
FAILURES = (OSError, RuntimeError, TypeError, subprocess.SubprocessError)
"""Errors that fail one benchmark: a timeout, a crashed process or an error reply."""
BENCHMARK_TIMEOUT_S = 1200
"""Timeout for one benchmark. The remaining benchmarks still run."""


def main(args: list[str]) -> int:
    """Run the named benchmarks, or all of them. Return 1 if any failed."""
    names = [word for word in args if word != "--only"]
    unknown = set(names) - set(BENCHMARKS)
    if unknown:
        sys.stderr.write(
            f"unknown benchmark: {', '.join(unknown)}; choose from {', '.join(BENCHMARKS)}\n"
        )
        return 2
    signal.signal(signal.SIGALRM, _raise_timeout)
    results: list[BenchmarkResult] = []
    failed = []
    for name in names or BENCHMARKS:
        sys.stderr.write(f"measuring {name} ...\n")
        signal.alarm(BENCHMARK_TIMEOUT_S)
        try:
            benchmark_results = BENCHMARKS[name]()
        except FAILURES as error:
            sys.stderr.write(f"{name} failed: {error}\n")
            failed.append(name)
            continue
        finally:
            signal.alarm(0)
        results.extend(benchmark_results)
        write(benchmark_results)
    print(format_results_table(results))
    return 1 if failed else 0


def _reexec_without_openssl_config() -> None:
    """Re-execute with the system's OpenSSL configuration disabled, including for child processes.

    Some systems prefer P-384, which doubles the handshake time and would dominate the results.
    """
    if os.environ.get("OPENSSL_CONF") != os.devnull:
        environment = {**os.environ, "OPENSSL_CONF": os.devnull}
        args = [sys.executable, "-m", "bench", *sys.argv[1:]]
        os.execve(sys.executable, args, environment)  # noqa: S606 (re-executes this program)


def _raise_timeout(_number: int, _frame: FrameType | None) -> None:
    raise TimeoutError(f"timed out after {BENCHMARK_TIMEOUT_S} s")


if __name__ == "__main__":
    _reexec_without_openssl_config()
    sys.exit(main(sys.argv[1:]))
