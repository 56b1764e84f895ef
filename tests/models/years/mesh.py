"""A mesh of three real nodes with a clock that jumps, to simulate years of operation."""

import json
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, Self

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.server.rules.policy.renewal_schedule import PULL_DELAY_FRACTION
from tests.models.years.openssl_verification import (
    get_live_certificate_dir,
    iter_openssl_verify_errors,
    read_certificate_expiry,
)
from tests.support.faults.real_node import RealNode
from tests.support.faults.shim.preload_libraries import ClockShim
from tests.support.polling import eventually

DAY_S = 86_400
LEAF_LIFETIME_DAYS = 300
"""The lifetime of a host certificate in days. It is renewed after two thirds of that."""
DUE_S = (round(LEAF_LIFETIME_DAYS * (1 / 3 - PULL_DELAY_FRACTION)) - 1) * DAY_S
"""Every certificate is due for renewal this long before it expires.

That includes the delay of a host that requested its last renewal itself, for which the CA waits.
"""

TIMEOUT_S = 240
FILE_UPDATE_TIMEOUT_S = 90


class SimulatedYearsMesh:
    """A primary (atlas), a standby (borea) and a member (cedar) that share one fake clock.

    Args:
        directory: An empty directory with a short path.
        port: The enrollment port of all three nodes. The mesh port is the next one.
        seed: The seed that selects the failures.
        root_d: The root certificate's lifetime in days.
    """

    def __init__(self, directory: Path, port: int, seed: int, root_d: int = 3650) -> None:
        self._clock = ClockShim(directory)
        self._ahead_s = self._root_expiry = 0
        self._random = Random(seed)
        self._port, self._root_d = port, root_d
        self._browser = directory / "root.pem"
        self._cleanup = ExitStack()
        self.nodes: tuple[RealNode, ...] = ()
        self.passed = 0
        self.failed: list[str] = []

    def __enter__(self) -> Self:
        try:
            self._start_nodes()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def _start_nodes(self) -> None:
        environment = self._clock.get_preload_environment()
        # Months pass in an instant, so the default five-minute sync interval would span years.
        settings = (
            'sync.every="10s"',
            f'policy.leaf_lifetime="{LEAF_LIFETIME_DAYS}d"',
            f'ca.root_lifetime="{self._root_d}d"',
        )
        atlas = RealNode.create(self._port, *settings, environment=environment)
        self._start_node(atlas)
        self._refresh_root_expiry()
        self.update_browser_trust()
        for number, name in enumerate(("borea", "cedar"), start=2):
            address = f"127.0.0.{number}"
            self._start_node(
                atlas.enroll_new_node(name, address, settings[0], environment=environment)
            )
        atlas.certmesh("standby", "nominate", "borea")
        self._wait_until(lambda: self._get_standby_state("borea") == "ready")

    def __exit__(self, error_type: object, *_: object) -> None:
        with self._cleanup:
            if error_type or self.failed:
                self._save_failure_logs()

    def _save_failure_logs(self) -> None:
        """Copy the logs of a failed run before the nodes' homes are removed."""
        directory = Path(tempfile.mkdtemp(prefix="certmesh-years-"))
        for node in self.nodes:
            shutil.copytree(node.home / "log", directory / node.name)
        sys.stdout.write(f"the nodes' logs are in {directory}\n")

    def _start_node(self, node: RealNode) -> None:
        self._cleanup.callback(node.stop_and_delete)
        node.certmesh("up")
        self.nodes += (node,)
        self._wait_until((node.home / "trust" / "crl.pem").exists)

    def _get_standby_state(self, standby: str) -> str:
        lines = self.run_cli_json(self.nodes[0], "standby", "list")["lines"]
        return next((str(line["state"]) for line in lines if line["host"] == standby), "")

    @property
    def now(self) -> int:
        """The current Unix time on the mesh's clock."""
        return wall_clock_s() + self._ahead_s

    @property
    def root_expires_soon(self) -> bool:
        """Whether the root could expire during the next clock jump and outage."""
        return self._root_expiry - self.now < 2 * LEAF_LIFETIME_DAYS * DAY_S

    def _refresh_root_expiry(self) -> None:
        view = self.run_cli_json(self.primary(), "ca", "show")
        self._root_expiry = _parse_iso_timestamp(view["root_not_after"])

    def run_cli_json(self, node: RealNode, *arguments: str) -> dict[str, Any]:
        """Run a command and return its JSON output, also if it exits with warnings."""
        done = node.run(*arguments)
        assert done.returncode in {Exit.OK, Exit.ATTENTION}, (arguments, done.stdout, done.stderr)
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    def primary(self) -> RealNode:
        """Wait until there is a primary and return it."""
        found = eventually(lambda: [*filter(self._is_primary, self.nodes)], within_s=TIMEOUT_S)
        return found[0]

    def _is_primary(self, node: RealNode) -> bool:
        return bool(self.run_cli_json(node, "status")["node"]["role"] == "primary")

    def advance_to_next_renewal(self, failure: Callable[[], str] | None = None) -> str:
        """Advance to the next renewal, inject a failure and verify every node.

        Return a description of the failure. It is chosen at random unless one is given.
        """
        usual = (
            self.inject_no_failure,
            self.inject_no_failure,
            self.inject_power_cut,
            self.inject_ca_outage,
        )
        failure = failure or self._random.choice(usual)
        self._advance_clock(
            max(0, min(map(read_certificate_expiry, self.nodes)) - DUE_S - self.now)
        )
        description = failure()
        self._wait_until_renewed()
        self.verify_certificates_survive_ca_outage()
        return description

    def verify_certificates_survive_ca_outage(self, nodes: tuple[RealNode, ...] = ()) -> None:
        """Verify each node's certificate with openssl at three times.

        These are now, the end of the CA outage that the node says it can survive, and halfway
        between.
        """
        for node in nodes or self.nodes:
            survives_until = self._get_ca_outage_survival_deadline(node)
            for at in (self.now, (self.now + survives_until) // 2, survives_until - 60):
                for error in self._collect_openssl_errors(node, at):
                    if error:
                        day = datetime.fromtimestamp(at).astimezone().date()
                        self.failed.append(f"{node.name} on {day}: {error}")
                    else:
                        self.passed += 1

    def _collect_openssl_errors(self, node: RealNode, at: int) -> list[str]:
        """Return openssl's errors, after waiting for the node to update its files."""

        def accepted() -> bool:
            return not any(iter_openssl_verify_errors(node, at, self._browser))

        with suppress(AssertionError):
            eventually(accepted, within_s=FILE_UPDATE_TIMEOUT_S)
        return [*iter_openssl_verify_errors(node, at, self._browser)]

    def roll_over_ca(self) -> None:
        """Run a CA rollover, as `certmesh status` advises before the root expires."""
        # After a takeover, only the kit opens the root key, which cross-signs the new root.
        # Which key holder is the primary after an outage depends on timing.
        atlas = self.nodes[0]
        if self.primary() is not atlas:
            atlas.certmesh("standby", "promote")
        kit = self._browser.with_name("kit.txt")
        kit.write_text(atlas.kit)
        arguments = ("ca", "rollover", "start", "--passphrase-file", "-", "--kit-file", str(kit))
        done = atlas.run(*arguments, text=self.nodes[0].passphrase)
        assert done.returncode == Exit.OK, (done.stdout, done.stderr)
        self._wait_until(lambda: self._get_rollover_status(atlas)["trusting"] == len(self.nodes))
        atlas.certmesh("ca", "rollover", "status", "--wait", "45s")  # for the standby's key
        atlas.certmesh("ca", "rollover", "finish", "--yes")
        self._wait_until(lambda: self._get_rollover_status(atlas)["phase"] == "none")
        self._refresh_root_expiry()

    def update_browser_trust(self) -> None:
        """Copy the current root to the browser's CA file, as an operator does after a rollover."""
        shutil.copy(self.nodes[0].home / "trust" / "ca.pem", self._browser)

    def _get_rollover_status(self, node: RealNode) -> dict[str, Any]:
        return self.run_cli_json(node, "ca", "rollover", "status")

    def _advance_clock(self, seconds: int) -> None:
        self._ahead_s += seconds
        self._clock.set(self._ahead_s * 1000)

    def _wait_until_renewed(self) -> None:
        """Wait until every node has renewed, or fail with the nodes' status warnings."""
        try:
            self._wait_until(lambda: all(map(self._has_fresh_certificate_and_crl, self.nodes)))
        except AssertionError:
            warnings = {
                node.name: self.run_cli_json(node, "status")["warnings"] for node in self.nodes
            }
            late = [
                node.name for node in self.nodes if not self._has_fresh_certificate_and_crl(node)
            ]
            text = f"not renewed: {late}; status warnings: {warnings}"
            raise AssertionError(text) from None

    def _has_fresh_certificate_and_crl(self, node: RealNode) -> bool:
        lasts = self._get_ca_outage_survival_deadline(node) >= read_certificate_expiry(node) - 60
        return lasts and read_certificate_expiry(node) >= min(
            self.now + 2 * DUE_S, self._root_expiry - DAY_S
        )

    def _get_ca_outage_survival_deadline(self, node: RealNode) -> int:
        """Return the node's `survives_until`: how long its services work without the CA."""
        return _parse_iso_timestamp(self.run_cli_json(node, "status")["own"]["survives_until"])

    def inject_no_failure(self) -> str:
        """Inject no failure."""
        return "no failure"

    def inject_power_cut(self) -> str:
        """Kill a node, empty one of its certificate files and restart it."""
        node = self._random.choice(self.nodes)
        os.kill(node.read_supervisord_pid(), signal.SIGKILL)
        self._wait_until(lambda: not node.get_program_pids())
        lost = self._random.choice(sorted(get_live_certificate_dir(node).iterdir()))
        lost.write_bytes(b"")
        node.certmesh("up")
        return f"power cut on {node.name} emptied {lost.name}"

    def inject_ca_outage(self) -> str:
        """Stop both CA key holders until one day before the member's certificates would fail."""
        *holders, cedar = self.nodes
        self._wait_until_renewed()
        survives_until = self._get_ca_outage_survival_deadline(cedar)
        for node in holders:
            node.certmesh("down")
        self._advance_clock(survives_until - DAY_S - self.now)
        self.verify_certificates_survive_ca_outage((cedar,))
        for node in holders:
            node.certmesh("up")
        return f"CA outage until {datetime.fromtimestamp(survives_until).astimezone().date()}"

    def _wait_until(self, probe: Callable[[], object]) -> None:
        eventually(probe, within_s=TIMEOUT_S)


def _parse_iso_timestamp(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp())
