"""A mesh under an external root: devices that trust only that root keep working."""

import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.errors import FileRejectedError, ThrottledError
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.authority.ca import CAInfoView, CreateMeshParams, GetCAInfo
from broker.wire.base import Ack
from broker.wire.hosts.renewal import ForceRenewal
from broker.wire.ids import Service
from tests.support.mesh import in_process_broker
from tests.support.mesh.ca_lifetime_helpers import issue_server_certificate
from tests.support.mesh.cross_signing_helpers import (
    cross_sign_with_external_root,
    install_cross_certificates,
)
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.mesh.rollover_mesh import RolloverMesh, run_mesh_with_standby
from tests.support.pki.external_roots import ExternalRootFiles, make_external_root

mesh = pytest.fixture(run_mesh_with_standby, name="mesh")


@pytest.fixture
def external_root(tmp_path: Path) -> ExternalRootFiles:
    """The external root that devices already trust.

    Request this fixture before the mesh: the root must predate the mesh, which has its own clock.
    """
    return make_external_root(tmp_path, "RSA, any length")


def force_renewal(mesh: RolloverMesh, host: str = "pi") -> None:
    """Force a member to renew and wait until it has a new certificate."""
    before = mesh.issued.get(host)

    def has_new_certificate() -> bool:
        with suppress(ThrottledError):
            mesh[host].ask(Service.CONSOLE, ForceRenewal("ann"), Ack)
        return mesh.issued.get(host) is not before

    mesh.run(120_000, until=has_new_certificate)


def is_ready_to_finish(mesh: RolloverMesh) -> bool:
    """Return whether every member and standby is ready for the rollover to finish."""
    view = mesh.status()
    return view.trusting == view.members and not view.standbys_lacking


def is_trusted_by_external_root(
    mesh: RolloverMesh, old: ExternalRootFiles, host: str = "pi"
) -> bool:
    """Return whether OpenSSL accepts the member's chain when it trusts only the external root."""
    issued = mesh.issued[host]
    (old.place / "leaf.pem").write_text(der_to_pem(issued.leaf))
    sent = "".join(map(der_to_pem, (issued.issuing, *split_concatenated_der(issued.cross))))
    (old.place / "sent.pem").write_text(sent)
    line = "openssl verify -no_check_time -CAfile root.pem -untrusted sent.pem leaf.pem"
    done = subprocess.run(line.split(), cwd=old.place, capture_output=True, check=False)
    return done.returncode == 0


def test_external_root_verifies_leaves_after_renewal_rollover_and_failover(
    external_root: ExternalRootFiles, mesh: RolloverMesh
) -> None:
    force_renewal(mesh)
    assert not is_trusted_by_external_root(mesh, external_root)
    view = install_cross_certificates(
        mesh.primary().broker,
        cross_sign_with_external_root(mesh.primary().broker, external_root),
        external_root,
    )
    assert (view.outside_root, view.outside_until is not None) == ("Old", True)
    force_renewal(mesh)
    assert is_trusted_by_external_root(mesh, external_root)

    root = mesh.issued["pi"].root
    mesh.start()
    mesh.run(120_000, until=lambda: is_ready_to_finish(mesh))
    mesh.finish()
    mesh.run(240_000, until=lambda: mesh.status().phase == "none")
    assert mesh.issued["pi"].root != root
    assert is_trusted_by_external_root(mesh, external_root)

    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    force_renewal(mesh)
    assert is_trusted_by_external_root(mesh, external_root)
    shown = mesh["borea"].ask(Service.CONSOLE, GetCAInfo(), CAInfoView)
    assert shown.outside_root == "Old"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["one below", "none below"])
def test_external_root_with_path_length_limit_verifies_leaves_after_rollover(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The new CA keeps the old subject, because other names count toward the path length.

    The roots of step-ca and mkcert have such a limit.
    """
    old = make_external_root(tmp_path, kind)

    def params_with_external_root(*args: Any, **options: Any) -> CreateMeshParams:
        params = create_mesh_params(*args, **options)
        return replace(params, outside=(old.certificate,), outside_key=old.key)

    monkeypatch.setattr(in_process_broker, create_mesh_params.__name__, params_with_external_root)
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "pi")
        force_renewal(mesh)
        assert is_trusted_by_external_root(mesh, old)
        root = mesh.issued["pi"].root
        mesh.start()
        mesh.run(120_000, until=lambda: is_ready_to_finish(mesh))
        mesh.finish()
        mesh.run(240_000, until=lambda: mesh.issued["pi"].root != root)
        assert is_trusted_by_external_root(mesh, old)
        again = cross_sign_with_external_root(mesh.primary().broker, old)
        install_cross_certificates(mesh.primary().broker, again, old)
        force_renewal(mesh)
        assert is_trusted_by_external_root(mesh, old)
        assert set(again) <= set(split_concatenated_der(mesh.issued["pi"].cross))


@pytest.mark.long
def test_external_root_verifies_a_domain_that_a_rollover_added(external_root, mesh) -> None:
    def install() -> None:
        cross = cross_sign_with_external_root(mesh.primary().broker, external_root)
        install_cross_certificates(mesh.primary().broker, cross, external_root)

    def is_trusted(label: str) -> bool:
        mesh.issued[label] = issue_server_certificate(mesh["atlas"], label, f"{label}.example.org")
        return is_trusted_by_external_root(mesh, external_root, label)

    install()
    mesh.start(names=("example.org",))
    mesh.run(120_000, until=lambda: is_ready_to_finish(mesh))
    mesh.finish()
    assert not is_trusted("before")
    install()
    assert is_trusted("after")


@pytest.mark.long
def test_installing_invalid_cross_certificate_is_rejected(
    external_root: ExternalRootFiles, mesh: RolloverMesh
) -> None:
    for certificate in (external_root.certificate, b"0\x03\x02\x01\x01", b"octets"):
        with pytest.raises(FileRejectedError):
            install_cross_certificates(mesh.primary().broker, (certificate,), external_root)
    force_renewal(mesh)
    assert mesh.issued["pi"].cross == b""
