"""`python -m bench [--only NAME ...]`: run benchmarks, then print and save the results."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import FrameType

from bench import (
    acme,
    backup_copies,
    baseline,
    dashboard_pages,
    failover,
    fleet,
    guard_cost,
    guarded_sites,
    last_release,
    ledger_growth,
    open_site,
    push_renewal,
    renewal_latency,
    report,
    resource_usage,
    revocation_check,
    site_lists,
    sites_file,
    startup_and_recovery,
    timer_member,
)
from contrib.packages.targets import BuildError

BENCHMARKS = {
    "weight": resource_usage.measure,
    "timer": timer_member.measure,
    "release": last_release.compare,
    "renewing": renewal_latency.measure,
    "acme": acme.measure,
    "check": revocation_check.measure,
    "lists": site_lists.compare,
    "sites": guarded_sites.measure,
    "apply": sites_file.measure,
    "pages": dashboard_pages.measure,
    "proxy": open_site.measure,
    "guard": guard_cost.measure,
    "failover": failover.measure,
    "pool": startup_and_recovery.measure,
    "sweep": push_renewal.measure,
    "fleet": fleet.measure,
    "years": ledger_growth.measure,
    "copies": backup_copies.measure,
}
PACKAGED = frozenset({"weight", "release", "lists"})
"""The benchmarks whose nodes run from packages."""
FAILURES = (BuildError, OSError, RuntimeError, TypeError, subprocess.SubprocessError)
"""Errors that fail one benchmark: a timeout, a crashed process or an error reply."""
BENCHMARK_TIMEOUT_S = 1200
"""Timeout for one benchmark. The remaining benchmarks still run."""
ISOLATED_VARIABLE = "BENCH_IS_ISOLATED"
NETWORK_SETUP = (
    "ip link set lo up && ip address add 10.99.0.1/16 dev lo && ip route add default dev lo"
)
"""A node without an address or a route keeps looking for one, which would add to its idle cost."""


def main(args: list[str]) -> int:
    """Run the named benchmarks, or all of them. Return 1 if any failed."""
    names = [word for word in args if word != "--only"]
    if unknown := set(names) - set(BENCHMARKS):
        sys.stderr.write(
            f"unknown benchmark: {', '.join(unknown)}; choose from {', '.join(BENCHMARKS)}\n"
        )
        return 2
    names = names or list(BENCHMARKS)
    return _run(names) if ISOLATED_VARIABLE in os.environ else _run_isolated(names)


def _run(names: list[str]) -> int:
    signal.signal(signal.SIGALRM, _raise_timeout)
    has_failed = False
    for name in names:
        sys.stderr.write(f"measuring {name} ...\n")
        signal.alarm(BENCHMARK_TIMEOUT_S)
        try:
            results = BENCHMARKS[name]()
        except FAILURES as error:
            sys.stderr.write(f"{name} failed: {error}\n")
            has_failed = True
        else:
            python = baseline.get_pythons()[0] if name in PACKAGED else sys.executable
            report.save(name, results, python)
            print(report.format_results_table(results), flush=True)
        finally:
            signal.alarm(0)
    return 1 if has_failed else 0


def _run_isolated(names: list[str]) -> int:
    """Run again in a network namespace, where nodes can use mDNS as they do by default.

    The system's OpenSSL configuration is disabled too. Some prefer P-384, which doubles the time of
    a handshake.
    """
    environment = {**os.environ, ISOLATED_VARIABLE: "1", "OPENSSL_CONF": os.devnull}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed node does not compile its code
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    script = ["sh", "-c", f'{NETWORK_SETUP} && exec "$@"', "sh"]
    command = [*unshare, *script, sys.executable, "-m", "bench", *names]
    with tempfile.TemporaryDirectory(prefix="cm-packages-") as packages:
        if PACKAGED.intersection(names):  # here, because the namespace can download nothing
            sys.stderr.write("laying out the packages ...\n")
            baseline.lay_out_packages(Path(packages))
            environment[baseline.DIRECTORY_VARIABLE] = packages
        return subprocess.run(command, env=environment, check=False).returncode


def _raise_timeout(_number: int, _frame: FrameType | None) -> None:
    raise TimeoutError(f"timed out after {BENCHMARK_TIMEOUT_S} s")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
