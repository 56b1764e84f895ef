"""The output of `certmesh ssh` against a fake console."""

from msgspec.structs import replace

from broker.units import UnixSeconds
from broker.wire.ssh import SSHCertificateEntry, SSHCertificatesView, SSHRevocationAnswer
from broker.wire.ssh_trust import SSHHostReport
from tests.cli.cli_runner import Certmesh
from tests.cli.fake_console import FakeConsole


def test_list_omits_revoked_certificate_of_a_key_that_was_certified_again(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    until = UnixSeconds(4_000_000_000)
    old = SSHCertificateEntry("host", "atlas", "SHA256:a", "01", ("atlas",), until, "revoked", None)
    new = replace(old, serial="02", state="active", report=SSHHostReport("served"))
    other_key = replace(old, serial="03", fingerprint="SHA256:b")
    view = SSHCertificatesView((old, new, other_key))
    console.answer("GET", "/v1/ssh/certificates?after=0", view)
    rows = [line.split() for line in certmesh("ssh", "list").out.splitlines()[1:]]
    assert [(row[2], row[-1]) for row in rows] == [("served", "SHA256:a"), ("revoked", "SHA256:b")]
    assert len(certmesh("ssh", "list", "--json").body["certificates"]) == 3


def test_ssh_revoke_prints_the_key_fingerprint_and_its_user_label(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", "/v1/ssh/revoke", SSHRevocationAnswer(("SHA256:a",), False, 1, (), ()))
    assert "revoked SHA256:a of alice" in certmesh("ssh", "revoke", "alice", "--yes").out
