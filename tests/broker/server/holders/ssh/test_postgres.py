"""SSH certificates in a PostgreSQL ledger."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from broker.common.certfiles.ssh import parse_certificate
from broker.server.ledger.queries.inventory import SSH_KINDS, CertificateFilter
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.people.ssh import ListSSHCertificates, SSHCertificatesView
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.mesh.ssh_helpers import (
    certify_own_keys,
    get_trust,
    make_ssh_public_key,
    revoke_ca,
    revoke_user,
    sign_user,
)
from tests.support.postgres_cluster import PostgresCluster


@pytest.mark.long
def test_certificates_are_issued_listed_and_revoked(home: Path, cluster: PostgresCluster) -> None:
    cluster.run_sql("DROP DATABASE IF EXISTS ssh")
    cluster.run_sql("CREATE DATABASE ssh")
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "pi", broker={"database": cluster.address("ssh")})
        atlas, key = mesh["atlas"], Ed25519PrivateKey.generate()
        certificate, ledger = certify_own_keys(mesh, "pi", key), atlas.broker.ledger
        assert certify_own_keys(mesh, "pi", key) == certificate
        host = parse_certificate(certificate)
        sign_user(atlas, "alice", make_ssh_public_key())
        assert len(ledger.list_valid_ssh_certificates(ledger.mesh().pin, host.not_before)) == 2
        revoke_user(atlas, "alice")
        atlas.ask(Service.CONSOLE, RevokeMember("pi", "lost", "ann"), RevocationAnswer)

        trust = get_trust(atlas)
        assert (trust.hosts.keys, len(trust.users.keys)) == ((host.key_hash,), 1)
        listed = atlas.ask(Service.CONSOLE, ListSSHCertificates(), SSHCertificatesView)
        assert [entry.state for entry in listed.certificates] == ["revoked", "revoked"]
        assert len(ledger.list_certificates(CertificateFilter(kinds=SSH_KINDS), 9)) == 2
        assert sign_user(atlas, "alice", make_ssh_public_key()).entry.state == "active"
        assert revoke_ca(atlas, current=True).holders == ("alice",)
        assert ledger.count_events_since_last_backup(("member.revoked",)) == 1
        assert ledger.find_corrupt_derived_tables() == ()
        for node in mesh.nodes.values():
            node.broker.ledger.close()
