"""How the CPU time of the commands and the inspection grows with a host's guarded sites."""

import statistics

from bench import packaged_host
from bench.report import BenchmarkResult, summarize_samples
from tests.system.packaging import backend_host
from tests.system.packaging.deployment_site import PRIMARY
from tests.system.packaging.proxy_host import ProxyHost
from workers.renewal.services.site_inspector import INTERVAL_MS

FEW = 5
MANY = 50
ROUNDS = 3
FIRST_PORT = 5000
INSPECT = "/usr/lib/certmesh/bin/python3 -I -m broker.common.proxy /var/lib/certmesh"


def measure() -> list[BenchmarkResult]:
    """Each time is that of the command and its children, behind nginx."""
    with packaged_host.boot() as host:
        host.make_phone("anna", " ".join(PRIMARY))
        backend_host.start(host, "nginx")
        adds = [_add(host, number) for number in range(FEW + 1)]
        few = [packaged_host.time_cpu_s(host, "certmesh doctor") for _ in range(ROUNDS)]
        adds += [_add(host, number) for number in range(FEW + 1, MANY + 1)]
        many = [packaged_host.time_cpu_s(host, "certmesh doctor") for _ in range(ROUNDS)]
        inspections = [packaged_host.time_cpu_s(host, INSPECT) for _ in range(ROUNDS)]
    first = statistics.median(adds[FEW + 1 - ROUNDS : FEW + 1])
    shares = [100 * one / (INTERVAL_MS / 1000) for one in inspections]
    return [
        summarize_samples("site_add_ratio", [one / first for one in adds[-ROUNDS:]], "", at_most=3),
        summarize_samples(
            "site_doctor_ratio", [one / statistics.median(few) for one in many], "", at_most=3
        ),
        summarize_samples("site_inspection_cpu", shares, "%", at_most=0.5),
    ]


def _add(host: ProxyHost, number: int) -> float:
    label = f"site{number}"
    backend_host.grant(host, label)
    options = f"--backend {FIRST_PORT + number} --allow anna --yes"
    spent_s = packaged_host.time_cpu_s(host, f"certmesh cert add {label} {options}")
    host.run(f"test -e {backend_host.FILES['nginx'].format(label)}")
    return spent_s
