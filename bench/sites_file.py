"""How the time of `cert apply` grows with the sites in a file, and what an idle run costs."""

import statistics
import time
from collections.abc import Sequence

from bench import packaged_host
from bench.report import BenchmarkResult, summarize_samples
from tests.system.packaging import backend_host, sites_file_host
from tests.system.packaging.proxy_host import ProxyHost
from tests.system.packaging.sites_file_host import APPLY

MANY = 50
ROUNDS = 3


def measure() -> list[BenchmarkResult]:
    """The host is the primary, so the times include the grants."""
    with packaged_host.boot(sites_file_host.create_mesh) as host:
        host.make_phone("anna")
        sites_file_host.start_applications(host)
        backend_host.start(host, "nginx")
        one_s = statistics.median(_time_new_s(host, [MANY + n]) for n in range(ROUNDS))
        many_s = _time_new_s(host, range(MANY))
        if host.ask(APPLY)["changed"]:
            raise RuntimeError("a second run of the same file changed something")
        ratios = [
            packaged_host.time_cpu_s(host, APPLY)
            / packaged_host.time_cpu_s(host, "certmesh status")
            for _ in range(ROUNDS)
        ]
    return [
        summarize_samples("apply_many", [many_s], "s"),
        summarize_samples("apply_many_ratio", [many_s / one_s], "", at_most=10),
        summarize_samples("apply_unchanged_ratio", ratios, "", at_most=5),
    ]


def _time_new_s(host: ProxyHost, numbers: Sequence[int]) -> float:
    sites_file_host.write(host, {f"site{n}": sites_file_host.describe_guarded(n) for n in numbers})
    started_s = time.perf_counter()
    host.run(APPLY)
    spent_s = time.perf_counter() - started_s
    sites_file_host.wait_for_page(host, f"site{numbers[-1]}.local", "anna")
    return spent_s
