"""Probes a service in each way that clients reach it: by every name and at every address.

The first name at the configured address is a target's main path, and shows whether the service has
loaded the certificate. A fault on another path lies in the service's configuration. It is reported
as partial, and causes neither a rollback nor another reload.

A wildcard is probed with an invented name. A server that has only specific sites under the wildcard
answers with its default site, which proves nothing. That is a fault only at a target that has
served the invented name before.

While nothing changes, each check takes only some of the paths in turn, so that more names cost an
idle node little. Checks also wait for the port's budget, unless its listeners have changed. Reading
those takes no connection, so a server that has stopped is noticed at once.
"""

import contextlib
import errno
import functools
import math
import os
import zlib
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, override

import msgspec
from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import MalformedMessageError
from broker.common.host import addresses, listeners
from broker.common.runtime.files import replace_file_without_fsync
from broker.common.runtime.main import has_once_flag
from broker.common.settings.probe_target import (
    LOCAL_HOST,
    WILDCARD_LABEL,
    ClientPath,
    list_client_paths,
    parse_tls_probe_target,
)
from broker.common.settings.validation import is_loopback
from broker.common.units import Millis
from broker.wire.json_files import decode_json
from workers.renewal import port_budget, site_names
from workers.renewal.outcomes import ProbeResult, describe_served_certificate_mismatch
from workers.renewal.probe import TLSPortProber

ADDRESSES_LIFETIME_MS = 40_000
CHECKS_PER_CYCLE = 6
"""This many checks take every path once."""
SHARED_PORT_SAMPLES = 20
"""Linux spreads connections over the sockets that share a port, so one sample proves little."""
LAN_ADDRESSES_MAX = 4
FAULT_BACKOFF = 0.25
"""A new fault is probably being fixed, so it is probed again after this fraction of its age."""
REFUSED = os.strerror(errno.ECONNREFUSED)
UNKNOWN_NAME_ALERTS = ("UNRECOGNIZED_NAME", "ALERT_INTERNAL_ERROR")
"""How a server without a default site refuses a name. Caddy sends the second."""
WILDCARDS_FILE = "wildcards-served"
"""Lists each target and invented name at which the service's certificate has been seen."""
BOOT_DRIFT_S_MAX = 60


class _Listeners(NamedTuple):
    lan_targets: tuple[str, ...] = ()
    is_shared: bool = False
    is_loopback_only: bool = False
    sockets: int = 0


class _Snapshot(msgspec.Struct, frozen=True):
    """What a timer member needs to stay within a port's budget. It holds for one boot."""

    booted_at: int
    listeners: _Listeners
    paths: list[tuple[str, ProbeResult]]
    verdict: ProbeResult | None
    probed_ms: int
    changed_ms: int
    paid_ms: int


class ClientPaths:
    """The paths to one probe target, and what each served when all were last probed."""

    def __init__(
        self,
        prober: TLSPortProber,
        target: str,
        directory: Path,
        config: ServiceDescription | None = None,
    ) -> None:
        self._wildcards_file = directory / WILDCARDS_FILE
        self._prober = prober
        self._target = target
        self._config = config
        self._budget = port_budget.PortBudgetShare(target, config)
        self._listeners = _Listeners()
        self._paths: deque[tuple[str, ProbeResult]] = deque()
        self._verdict: ProbeResult | None = None
        self._checks = self._connections = 0
        self._probed_ms = self._changed_ms = 0
        self._snapshot_file = directory / f"probe-{zlib.crc32(target.encode()):08x}.json"
        self._spans_runs = has_once_flag() and self._budget.has_long_pauses
        if self._spans_runs:
            self._load_snapshot()

    @property
    def would_miss_a_stop(self) -> bool:
        """Whether the next probe has to wait, and there is no listener to watch until then."""
        return not self._listeners.sockets and self.get_delay_ms() > 0

    def get_delay_ms(self) -> int:
        """Return how long `probe` will only repeat its last result.

        This covers `--probe-interval` too. Ask at every routine check, because the delay ends
        early when the server stops or starts.
        """
        delay_ms = self._budget.get_delay_ms()
        if self._verdict and not self._verdict.served:
            pause_ms = int((self._probed_ms - self._changed_ms) * FAULT_BACKOFF)
            delay_ms = min(delay_ms, self._probed_ms + pause_ms - boottime_ms())
        return delay_ms if delay_ms > 0 and not self._have_listeners_changed() else 0

    def probe(self, serial: str, sans: Sequence[str], deadline_ms: Millis | None) -> ProbeResult:
        """Return the first fault, if any. A deadline gives the service time to switch.

        A probe for a new serial or with a deadline, even a past one, always connects.
        """
        last = self._verdict if self._verdict and self._verdict.expected_serial == serial else None
        probe_all = functools.partial(self._probe_all, serial, sans)
        self._connections = 0
        if deadline_ms:
            result = self._prober.poll(probe_all, deadline_ms, back_off=self._budget.is_quiet)
        elif last and self.get_delay_ms():
            return last
        elif last and last.served and self._are_next_paths_unchanged(serial):
            result = last
        else:
            result = probe_all()
        self._verdict = result
        self._probed_ms = boottime_ms()
        if last is None or deadline_ms or result.served != last.served:
            self._changed_ms = self._probed_ms
            self._connections = min(self._connections, 1)  # an event only restarts the interval
        if self._spans_runs and self._connections:
            self._connections += 1  # each new process also asks for the other key type
        self._budget.charge(self._connections)
        if self._spans_runs:
            self._save_snapshot()
        return result

    def _load_snapshot(self) -> None:
        with contextlib.suppress(OSError, MalformedMessageError):
            saved = decode_json(self._snapshot_file.read_bytes(), _Snapshot)
            if abs(saved.booted_at - _get_boot_time()) <= BOOT_DRIFT_S_MAX:
                self._listeners = saved.listeners
                self._paths = deque(saved.paths)
                self._verdict = saved.verdict
                self._probed_ms = saved.probed_ms
                self._changed_ms = saved.changed_ms
                self._budget.paid_ms = saved.paid_ms

    def _save_snapshot(self) -> None:
        snapshot = _Snapshot(
            _get_boot_time(),
            self._listeners,
            list(self._paths),
            self._verdict,
            self._probed_ms,
            self._changed_ms,
            self._budget.paid_ms,
        )
        with contextlib.suppress(OSError):
            replace_file_without_fsync(self._snapshot_file, msgspec.json.encode(snapshot))

    def _connect(self, target: str, serial: str, name: str) -> ProbeResult:
        result = self._prober.probe_target(target, serial, name)
        if REFUSED not in result.problem:
            self._connections += 1
        return result

    def _have_listeners_changed(self) -> bool:
        return _find_listeners(self._target) != self._listeners

    def _are_next_paths_unchanged(self, serial: str) -> bool:
        self._checks += 1
        is_rare = self._budget.has_long_pauses or self._budget.get_delay_ms() > 0
        if (is_rare or self._checks % CHECKS_PER_CYCLE == 0) and self._have_listeners_changed():
            return False
        count = 1 if self._budget.is_quiet else math.ceil(len(self._paths) / CHECKS_PER_CYCLE)
        for _ in range(count):
            self._paths.rotate(-1)
            name, before = self._paths[0]
            if self._connect(before.target, serial, name) != before:
                return False
        return True

    def _probe_all(self, serial: str, sans: Sequence[str]) -> ProbeResult:
        self._listeners = _find_listeners(self._target)
        if self._config:
            sans = site_names.select(self._config, sans)
        paths = list_paths(self._target, sans)
        names = [path.name for path in paths if path.target == self._target]
        unknown = self._find_unknown_names(serial, names)
        self._paths = deque(unknown.items())
        result = self._probe_paths(serial, [path for path in paths if path.name not in unknown])
        if not unknown or not result.served:
            return result
        domain = next(iter(unknown)).partition(".")[2]
        example = replace(parse_tls_probe_target(self._target), host=f"NAME.{domain}").url
        remark = (
            f"cannot verify *.{domain}, because {self._target} does not serve it for every name; "
            f"probe each name in use instead, with --probe {example}"
        )
        remark = "; ".join(filter(None, (remark, result.remark)))
        return replace(result, remark=remark, is_unverified=True)

    def _find_unknown_names(self, serial: str, names: Sequence[str]) -> dict[str, ProbeResult]:
        """Return the invented names for which the server has never had a site, and its answers."""
        unknown = {}
        served = []
        with contextlib.suppress(OSError):
            served = self._wildcards_file.read_text("ascii", "replace").splitlines()
        for name in names:
            line = f"{self._target} {name}"
            if not name.startswith(f"{WILDCARD_LABEL}.") or line in served:
                continue
            result = self._connect(self._target, serial, name)
            if result.served:
                served.append(line)
                with contextlib.suppress(OSError):
                    replace_file_without_fsync(self._wildcards_file, "\n".join(served).encode())
            elif result.foreign_identity or any(a in result.problem for a in UNKNOWN_NAME_ALERTS):
                unknown[name] = result
        return unknown

    def _probe_paths(self, serial: str, paths: Sequence[ClientPath]) -> ProbeResult:
        remarks: list[str] = []
        answering: set[str] = set()
        silent: set[str] = set()
        for path in paths:
            if path.target in silent:
                continue
            probe = self._connect if path.target in answering else self._sample
            result = probe(path.target, serial, path.name)
            if result.served:
                answering.add(path.target)
                self._paths.append((path.name, result))
                remarks.append(result.remark)
            elif path.target == self._target and not answering:
                return result  # the main path
            elif result.served_serial or path.target in answering:
                return _mark_partial(result, path)
            else:  # a firewall may admit only other hosts
                silent.add(path.target)
                remarks.append(describe_served_certificate_mismatch(result))
        if self._listeners.is_loopback_only:
            remarks.append(
                f"{self._target} listens only on loopback, so other hosts cannot connect"
            )
        remark = "; ".join(filter(None, dict.fromkeys(remarks)))
        return ProbeResult(self._target, serial, serial, remark=remark)

    def _sample(self, target: str, serial: str, name: str) -> ProbeResult:
        """Probe one path, and repeatedly if several sockets could answer."""
        first = self._connect(target, serial, name)
        is_uncertain = self._listeners.is_shared and first.served_serial
        for _ in range(SHARED_PORT_SAMPLES if is_uncertain else 0):
            other = self._connect(target, serial, name)
            if not other.served_serial:
                break
            if other.served != first.served:
                text = f"{target} alternates between certificates; remove its second listener"
                wrong = other if first.served else first
                return replace(wrong, description=text, rollback_helps=False, is_partial=True)
        return first


class HostPath(ClientPaths):
    """A target in `renewal.probe`, which is asked only for the host's own name."""

    def __init__(self, prober: TLSPortProber, target: str, directory: Path, name: str) -> None:
        super().__init__(prober, target, directory)
        self._name = name

    @override
    def _probe_all(self, serial: str, sans: Sequence[str]) -> ProbeResult:
        self._listeners = _find_listeners(self._target)
        result = self._connect(self._target, serial, self._name)
        self._paths = deque([(self._name, result)])
        return result


def _mark_partial(result: ProbeResult, path: ClientPath) -> ProbeResult:
    if not path.name and result.served_serial and not result.problem:
        text = (
            f"the default site at {path.target}, which answers clients that use this address, "
            f"serves another certificate (serial {result.served_serial[:16]})"
        )
        result = replace(result, description=text)
    return replace(result, target=path.label, rollback_helps=False, is_partial=True)


def _get_boot_time() -> int:
    return wall_clock_s() - boottime_ms() // 1000


def list_paths(target: str, sans: Sequence[str]) -> list[ClientPath]:
    """Return a service's client paths, including this host's LAN addresses.

    A port on loopback is not sought at an address that this host lacks, such as a router's.
    """
    if is_loopback(parse_tls_probe_target(target).host):
        sans = list(filter(addresses.is_local_address, sans))
    return list_client_paths(target, sans, _find_listeners(target).lan_targets)


def _find_listeners(target: str) -> _Listeners:
    """Find where else a port of this host listens, if the target is the default address."""
    parsed = parse_tls_probe_target(target)
    bound = listeners.list_addresses(parsed.port)
    is_shared = len(set(bound)) < len(bound)
    if parsed.host != LOCAL_HOST or parsed.is_loopback_only:
        return _Listeners(
            is_shared=is_shared and parsed.host in map(str, bound), sockets=len(bound)
        )
    if all(each.is_loopback for each in bound):
        return _Listeners((), is_shared, is_loopback_only=bool(bound), sockets=len(bound))
    wildcards = {each.version for each in bound if each.is_unspecified}
    lan = [
        replace(parsed, host=address).url
        for address in _detect_addresses(boottime_ms() // ADDRESSES_LIFETIME_MS)
        if address in map(str, bound) or wildcards & ({6} if ":" in address else {4, 6})
    ]
    return _Listeners(tuple(lan[:LAN_ADDRESSES_MAX]), is_shared, sockets=len(bound))


@functools.lru_cache(maxsize=1)
def _detect_addresses(_period: int) -> tuple[str, ...]:
    try:
        return tuple(dict.fromkeys((*addresses.routed_addresses(), *addresses.detect_addresses())))
    except OSError:
        return addresses.routed_addresses()
