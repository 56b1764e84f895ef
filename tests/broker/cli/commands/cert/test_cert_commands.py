"""The commands `cert check`, `cert needs-renewal` and `cert path`, which need no running node."""

from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.ids import Service
from tests.broker.cli.commands.mutual_tls import (
    serve_one_mutual_tls_connection,
    write_key_and_certificate,
)
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.real_console import running_console
from tests.support.ports import reserve_ports

DAY_S = 86_400


def test_cert_check_reads_certificate_from_mutual_tls_server(
    tmp_path: Path, certmesh: Certmesh
) -> None:
    write_key_and_certificate(tmp_path / "p", serial=0x4C11, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        result = certmesh("cert", "check", address, "--json")
    assert result.status == Exit.OK
    assert (result.body["serial"], result.body["names"]) == ("4c11", ["atlas.internal"])
    assert result.body["matches"] is None


def test_cert_check_reports_stale_if_served_certificate_differs_from_disk(
    member_home: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    live = member_home.certificates / "atlas" / "live"
    write_key_and_certificate(live, serial=0xB39D, from_days=-1, to_days=30)
    write_key_and_certificate(tmp_path / "p", serial=0x4C11, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        stale = certmesh("cert", "check", address, "--name", "atlas")
    assert stale.status == Exit.ATTENTION
    assert "STALE: the live certificate is b39d" in stale.out
    with serve_one_mutual_tls_connection(live) as address:
        assert certmesh("cert", "check", address, "--name", "atlas").status == Exit.OK


def test_cert_check_claims_only_what_it_checked(tmp_path, certmesh):
    write_key_and_certificate(tmp_path / "p", serial=1, from_days=-1, to_days=10)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        result = certmesh("cert", "check", address)
    assert result.status == Exit.OK
    assert "not expired; its names and issuer were not checked" in result.out
    assert "ok" not in result.out.split()


def test_cert_check_exits_3_for_expired_certificate(tmp_path: Path, certmesh: Certmesh) -> None:
    write_key_and_certificate(tmp_path / "p", serial=1, from_days=-9, to_days=-2)
    with serve_one_mutual_tls_connection(tmp_path / "p") as address:
        result = certmesh("cert", "check", address)
    assert result.status == Exit.ATTENTION
    assert "expired" in result.out


def test_cert_check_exits_4_for_closed_port_and_rejects_invalid_address(certmesh: Certmesh) -> None:
    port = reserve_ports(1)
    assert certmesh("cert", "check", f"127.0.0.1:{port}").status == Exit.UNREACHABLE
    for text in ("localhost", "localhost:", ":1", "localhost:99999", "a:b"):
        assert certmesh("cert", "check", text).status == Exit.USAGE


@pytest.mark.parametrize("name", ["../../etc", "..", "nobody", "a/b"])
def test_cert_check_name_option_rejects_paths_and_unknown_hosts(
    name: str, member_home: Paths, certmesh: Certmesh
) -> None:
    assert member_home.home.exists()
    assert certmesh("cert", "check", "127.0.0.1:1", "--name", name).status == Exit.NO_MESH


@pytest.mark.parametrize(
    ("from_days", "to_days", "status"), [(-25, 5, 0), (-1, 29, 1), (-40, -10, 0)]
)
def test_needs_renewal_exits_0_if_due_and_1_if_not(
    from_days: int, to_days: int, status: int, member_home: Paths, certmesh: Certmesh
) -> None:
    """The exit codes match those of the `step` CLI."""
    live = member_home.certificates / "atlas" / "live"
    write_key_and_certificate(live, serial=1, from_days=from_days, to_days=to_days)
    assert certmesh("cert", "needs-renewal").status == status


def test_needs_renewal_accepts_file_and_threshold_and_reports_file_errors(
    paths: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    assert paths.settings.exists()
    file = write_key_and_certificate(tmp_path / "p", serial=1, from_days=-1, to_days=10)
    assert certmesh("cert", "needs-renewal", str(file), "--expires-in", "11d").status == 0
    assert certmesh("cert", "needs-renewal", str(file), "--expires-in", "9d").status == 1
    assert certmesh("cert", "needs-renewal", str(tmp_path / "none.pem")).status == 2
    file.write_text("no certificate")
    assert certmesh("cert", "needs-renewal", str(file)).status == 255
    assert certmesh("cert", "needs-renewal", str(tmp_path)).status == 255
    assert certmesh("cert", "needs-renewal", "--json").body["state"] == "missing"


def test_cert_path_prints_paths_through_live_symlink(
    member_home: Paths, certmesh: Certmesh
) -> None:
    live = member_home.certificates / "atlas" / "live"
    assert certmesh("cert", "path").status == Exit.NO_MESH
    write_key_and_certificate(live, serial=1, from_days=-1, to_days=10)
    assert certmesh("cert", "path").out == f"{live}\n"
    assert certmesh("cert", "path", "fullchain").out == f"{live}/fullchain.pem\n"
    assert certmesh("cert", "path", "--json").body["files"]["key"] == f"{live}/key.pem"


def test_needs_renewal_checks_a_file_on_a_host_without_a_node(
    paths: Paths, tmp_path: Path, certmesh: Certmesh
) -> None:
    paths.settings.unlink()
    file = write_key_and_certificate(tmp_path / "p", serial=1, from_days=-25, to_days=5)
    assert certmesh("cert", "needs-renewal", str(file)).status == 0


def is_due_on_day(certmesh: Certmesh, directory: Path, day: int, *options: str) -> bool:
    """Ask about a 90-day certificate."""
    file = write_key_and_certificate(directory, serial=7, from_days=-day, to_days=90 - day)
    return bool(certmesh(*options, "cert", "needs-renewal", str(file), "--json").body["needs"])


@pytest.mark.usefixtures("real_broker")
def test_needs_renewal_follows_a_changed_policy_on_the_primary(tmp_path, certmesh):
    assert certmesh("ca", "policy", "set", "leaf_lifetime=90d", "--yes").status == Exit.OK
    assert [is_due_on_day(certmesh, tmp_path, day) for day in (59, 61)] == [False, True]


def test_needs_renewal_follows_the_policy_on_a_member(make_mesh, tmp_path, certmesh):
    mesh = make_mesh("nas")
    change = SetPolicy(PolicyPatch(leaf_lifetime_s=90 * DAY_S, renew_at=0.5), "ann")
    mesh.primary().ask(Service.CONSOLE, change, PolicyView)
    mesh.run(3_000)
    member = mesh["nas"].broker
    live = member.paths.certificates / "nas" / "live"
    write_key_and_certificate(live, serial=1, from_days=-1, to_days=89)
    home = ("--home", str(member.paths.home))
    with running_console(member):
        assert [is_due_on_day(certmesh, tmp_path, day, *home) for day in (44, 46)] == [False, True]


def test_needs_renewal_takes_the_lifetime_from_the_certificate_of_a_stopped_node(
    member_home, tmp_path, certmesh
):
    live = member_home.certificates / "atlas" / "live"
    write_key_and_certificate(live, serial=1, from_days=-1, to_days=89)
    assert [is_due_on_day(certmesh, tmp_path, day) for day in (59, 61)] == [False, True]
