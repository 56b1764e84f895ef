"""A small mesh of real nodes with a few deliberate problems, for dashboard screenshots."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from broker.demo.steps.join import compute_totp_code
from broker.runtime.exit_codes import Exit
from tests.support.mesh.fake_hosts import CommandResult, FakeHosts, create_fake_hosts
from tests.support.polling import eventually

PORT = 18_842
MEMBERS = ("nas", "pi", "laptop")
GUEST = "kitchen"
ADD_FAILING_HOOK = "certmesh hook add nginx -- sh -c 'echo no such file: mesh.pem; exit 1'"


@dataclass(frozen=True)
class ScreenshotDemoMesh:
    """A mesh with a standby, a failing hook, an offline member and a pending join request."""

    site: FakeHosts

    def create_login_link(self) -> str:
        """Return a new login link for the primary's dashboard."""
        return str(
            json.loads(self.run_and_assert_exit_code("atlas", "certmesh open --json").stdout)["url"]
        )

    def run_and_assert_exit_code(
        self, host: str, line: str, *wanted: int, given: str = ""
    ) -> CommandResult:
        """Run a command on `host` and assert that its exit code is in `wanted` (default 0)."""
        done = self.site.run_on(host, line, stdin=given)
        assert done.returncode in (wanted or (0,)), (host, line, done.stdout, done.stderr)
        return done


@contextmanager
def running_demo_mesh() -> Iterator[ScreenshotDemoMesh]:
    """Create and start the mesh, which takes about a minute."""
    with create_fake_hosts(("atlas", *MEMBERS, GUEST), PORT) as site:
        mesh = ScreenshotDemoMesh(site)
        made = json.loads(
            mesh.run_and_assert_exit_code("atlas", "certmesh init home --json").stdout
        )
        mesh.run_and_assert_exit_code("atlas", "certmesh up")
        for host in MEMBERS:
            invite = mesh.run_and_assert_exit_code("atlas", f"certmesh invite create {host}").stdout
            mesh.run_and_assert_exit_code(host, "certmesh join -", given=invite)
            mesh.run_and_assert_exit_code(host, "certmesh up")
        mesh.run_and_assert_exit_code("atlas", "certmesh standby nominate nas --wait 3m")
        for guest in ("printer --name printer.home.arpa", "phone --use client"):
            mesh.run_and_assert_exit_code("atlas", f"certmesh guest make {guest}")
        mesh.run_and_assert_exit_code("pi", ADD_FAILING_HOOK)
        # Renewal is limited to once a minute, and the host has just joined.
        renew = "certmesh cert renew"
        eventually(lambda: site.run_on("pi", renew).returncode == Exit.FAILED, within_s=90)
        mesh.run_and_assert_exit_code("laptop", "certmesh down")
        ask = f"certmesh join --url https://127.0.0.1:{PORT} --pin {made['pin']} --totp - --wait 1s"
        mesh.run_and_assert_exit_code(
            GUEST, ask, Exit.WAITING, given=compute_totp_code(made["totp_uri"])
        )
        eventually(lambda: _status_shows_staged_problems(mesh), within_s=60)
        yield mesh


def _status_shows_staged_problems(mesh: ScreenshotDemoMesh) -> bool:
    """Return whether the primary's status shows the offline member and the failed hook."""
    shown = mesh.run_and_assert_exit_code(
        "atlas", "certmesh status --json", 0, Exit.ATTENTION
    ).stdout
    delivery_by_host = {
        member["host"]: member["delivery"] for member in json.loads(shown)["members"]
    }
    return (delivery_by_host["laptop"], delivery_by_host["pi"]) == ("away", "failed")
