"""Probes a service in each way that clients reach it: by every name, and at the LAN addresses.

The first name at the configured address is a target's main path, and shows whether the service has
loaded the certificate. A fault on another path lies in the service's configuration. It is reported
as partial, and causes neither a rollback nor another reload.

A wildcard is probed with an invented name. A server that has only specific sites under the wildcard
answers with its default site, which proves nothing. That is a fault only at a target that has
served the invented name before.

While nothing changes, each check takes only some of the paths in turn, so that more names cost an
idle node little.
"""

import contextlib
import functools
import math
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from broker.clock import boottime_ms
from broker.host import addresses, listeners
from broker.runtime.files import replace_file_without_fsync
from broker.settings.probe_target import (
    LOCAL_HOST,
    WILDCARD_LABEL,
    list_server_names,
    parse_tls_probe_target,
)
from broker.units import Millis
from workers.renewal.logic import ProbeResult, describe_served_certificate_mismatch
from workers.renewal.probe import TLSPortProber
from workers.renewal.probe_policy import CHECK_INTERVAL_MS

CHECKS_PER_CYCLE = 6
"""This many checks take every path once."""
SHARED_PORT_SAMPLES = 20
"""Linux spreads connections over the sockets that share a port, so one sample proves little."""
LAN_ADDRESSES_MAX = 4
UNKNOWN_NAME_ALERTS = ("UNRECOGNIZED_NAME", "ALERT_INTERNAL_ERROR")
"""How a server without a default site refuses a name. Caddy sends the second."""
WILDCARDS_FILE = "wildcards-served"
"""Lists each target and invented name at which the service's certificate has been seen."""


class _Listeners(NamedTuple):
    lan_targets: tuple[str, ...] = ()
    is_shared: bool = False
    is_loopback_only: bool = False


class ClientPaths:
    """The paths to one probe target, and what each served when all were last probed."""

    def __init__(self, prober: TLSPortProber, target: str, directory: Path) -> None:
        self._wildcards_file = directory / WILDCARDS_FILE
        self._prober, self._target = prober, target
        self._listeners = _Listeners()
        self._paths: deque[tuple[str, ProbeResult]] = deque()
        self._verdict: ProbeResult | None = None
        self._checks = 0

    def probe(self, serial: str, sans: Sequence[str], deadline_ms: Millis | None) -> ProbeResult:
        """Return the first fault, if any. A deadline gives the service time to switch."""
        last = self._verdict
        if (
            last
            and last.served
            and last.served_serial == serial
            and not deadline_ms
            and self._are_next_paths_unchanged(serial)
        ):
            return last
        probe_all = functools.partial(
            self._probe_all, serial, list_server_names(self._target, sans)
        )
        self._verdict = self._prober.poll(probe_all, deadline_ms) if deadline_ms else probe_all()
        return self._verdict

    def _are_next_paths_unchanged(self, serial: str) -> bool:
        self._checks += 1
        if (
            self._checks % CHECKS_PER_CYCLE == 0
            and _find_listeners(self._target) != self._listeners
        ):
            return False
        for _ in range(math.ceil(len(self._paths) / CHECKS_PER_CYCLE)):
            self._paths.rotate(-1)
            name, before = self._paths[0]
            if self._prober.probe_target(before.target, serial, name) != before:
                return False
        return True

    def _probe_all(self, serial: str, names: Sequence[str]) -> ProbeResult:
        self._listeners = _find_listeners(self._target)
        unknown = self._find_unknown_names(serial, names)
        self._paths = deque(unknown.items())
        result = ProbeResult(self._target, serial, serial)
        if known := [name for name in names if name not in unknown]:
            result = self._probe_names(serial, known)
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
        unknown, served = {}, []
        with contextlib.suppress(OSError):
            served = self._wildcards_file.read_text("ascii", "replace").splitlines()
        for name in names:
            line = f"{self._target} {name}"
            if not name.startswith(f"{WILDCARD_LABEL}.") or line in served:
                continue
            result = self._prober.probe_target(self._target, serial, name)
            if result.served:
                served.append(line)
                with contextlib.suppress(OSError):
                    replace_file_without_fsync(self._wildcards_file, "\n".join(served).encode())
            elif result.foreign_identity or any(a in result.problem for a in UNKNOWN_NAME_ALERTS):
                unknown[name] = result
        return unknown

    def _probe_names(self, serial: str, names: Sequence[str]) -> ProbeResult:
        main = self._sample(self._target, serial, names[0])
        if not main.served:
            return main
        self._paths.append((names[0], main))
        remarks = [main.remark]
        for target in (self._target, *self._listeners.lan_targets):
            for name in names[1:] if target == self._target else names:
                probe = self._sample if name == names[0] else self._prober.probe_target
                result = probe(target, serial, name)
                if name == names[0] and not result.served_serial:
                    # A firewall may admit only other hosts.
                    remarks.append(describe_served_certificate_mismatch(result))
                    break
                if not result.served:
                    path = f"{name} at {target}" if name else target
                    return replace(result, target=path, rollback_helps=False, is_partial=True)
                self._paths.append((name, result))
        if self._listeners.is_loopback_only:
            remarks.append(
                f"{self._target} listens only on loopback, so other hosts cannot connect"
            )
        return replace(main, remark="; ".join(filter(None, remarks)))

    def _sample(self, target: str, serial: str, name: str) -> ProbeResult:
        """Probe one path, and repeatedly if several sockets could answer."""
        first = self._prober.probe_target(target, serial, name)
        is_uncertain = self._listeners.is_shared and first.served_serial
        for _ in range(SHARED_PORT_SAMPLES if is_uncertain else 0):
            other = self._prober.probe_target(target, serial, name)
            if not other.served_serial:
                break
            if other.served != first.served:
                text = f"{target} alternates between certificates; remove its second listener"
                wrong = other if first.served else first
                return replace(wrong, description=text, rollback_helps=False, is_partial=True)
        return first


def list_lan_targets(target: str) -> set[str]:
    """Return a local port at the LAN addresses, and at a global IPv6 address beside them."""
    parsed = parse_tls_probe_target(target)
    routed = (replace(parsed, host=one).url for one in addresses.routed_addresses() if ":" in one)
    return {*_find_listeners(target).lan_targets, *routed}


def _find_listeners(target: str) -> _Listeners:
    """Find where else a port of this host listens, if the target is the default address."""
    parsed = parse_tls_probe_target(target)
    bound = listeners.list_addresses(parsed.port)
    is_shared = len(set(bound)) < len(bound)
    if parsed.host != LOCAL_HOST or parsed.is_loopback_only:
        return _Listeners(is_shared=is_shared and parsed.host in map(str, bound))
    if all(each.is_loopback for each in bound):
        return _Listeners((), is_shared, is_loopback_only=bool(bound))
    wildcards = {each.version for each in bound if each.is_unspecified}
    lan = [
        replace(parsed, host=address).url
        for address in _detect_addresses(boottime_ms() // CHECK_INTERVAL_MS)
        if address in map(str, bound) or wildcards & ({6} if ":" in address else {4, 6})
    ]
    return _Listeners(tuple(lan[:LAN_ADDRESSES_MAX]), is_shared)


@functools.lru_cache(maxsize=1)
def _detect_addresses(_period: int) -> tuple[str, ...]:
    try:
        return addresses.detect_addresses()
    except OSError:
        return addresses.routed_addresses()
