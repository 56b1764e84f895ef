"""CA rollover for clients outside the mesh, such as browsers, that trust only the old root."""

from pathlib import Path

import pytest
from cryptography import x509

from broker.server.rules.pki import authority
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.ids import Service
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh, run_mesh_with_standby

mesh = pytest.fixture(run_mesh_with_standby, name="mesh")


def start_rollover(mesh: RolloverMesh) -> None:
    """Start a rollover and wait until it is ready to finish."""
    mesh.start()

    def is_ready_to_finish() -> bool:
        view = mesh.status()
        return view.trusting == view.members and not view.standbys_lacking

    mesh.run(120_000, until=is_ready_to_finish)


@pytest.mark.long
def test_chain_includes_new_root_cross_signed_by_old_root_after_switch(mesh: RolloverMesh) -> None:
    vault = mesh["atlas"].broker.subsystems.authority.keys.vault
    assert vault is not None
    old = x509.load_der_x509_certificate(vault.root)
    start_rollover(mesh)
    assert mesh.issued["pi"].cross == b""
    assert "keep working until" in mesh.status().outside
    mesh.finish()
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    x509.load_der_x509_certificate(mesh.issued["pi"].cross).verify_directly_issued_by(old)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    assert (
        mesh["borea"].broker.subsystems.node.get_cross_signed_chains()[0].cross
        == mesh.issued["pi"].cross
    )


@pytest.mark.long
def test_new_root_keeps_old_subject_when_old_root_has_path_length_limit_of_one(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with install_fake_clock() as clock:
        with monkeypatch.context() as earlier:
            earlier.setattr(authority, "ROOT_PATH_LENGTH", 1)
            mesh = RolloverMesh.begin(home, clock, "pi")
        vault = mesh["atlas"].broker.subsystems.authority.keys.vault
        assert vault is not None
        start_rollover(mesh)
        assert "Go and GnuTLS clients need the next root" in mesh.status().outside
        mesh.finish()
        mesh.run(120_000, until=lambda: mesh.status().phase == "none")
        mesh.run(
            90_000, until=lambda: mesh.get_trusted_root_fingerprints(mesh["pi"]) == (mesh.pin,)
        )
        mesh["pi"].restart()
        mesh.run(10_000)
        old, cross = map(x509.load_der_x509_certificate, (vault.root, mesh.issued["pi"].cross))
        cross.verify_directly_issued_by(old)
        assert cross.subject == old.subject


def test_rollover_without_old_root_key_warns_that_clients_need_new_root(
    mesh: RolloverMesh,
) -> None:
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    view = mesh.start()
    assert "certmesh ca export --next" in view.outside
    mesh["atlas"].down = False


@pytest.mark.long
def test_members_serve_upcoming_root_certificate_while_rollover_is_in_progress(
    mesh: RolloverMesh,
) -> None:

    def served_next_root() -> bytes:
        return (
            mesh["pi"]
            .ask(Service.CONSOLE, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
            .next_root
        )

    assert served_next_root() == b""
    start_rollover(mesh)
    assert compute_sha256_fingerprint(served_next_root()) == mesh.status().next_pin
    mesh.finish()
    mesh.run(10_000)
    assert served_next_root() == b""
