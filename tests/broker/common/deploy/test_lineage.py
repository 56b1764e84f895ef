"""Root's command finds what certbot gives to a deploy hook."""

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.deploy import commands, files
from broker.common.deploy.messages import Destination


def make_certificate(*names):
    key, subject = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=web")
    day = datetime(2030, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, day, day)
    alt_names = x509.SubjectAlternativeName(map(x509.DNSName, names))
    builder = builder.add_extension(alt_names, critical=False)
    return builder.sign(key, None).public_bytes(Encoding.PEM)


def test_hook_gets_each_renewal_and_removal_leaves_no_key(tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "has_systemd", lambda: False)
    hook = 'cd "$RENEWED_LINEAGE"; (echo "$RENEWED_DOMAINS"; cat privkey.pem cert.pem) >seen'
    destination = Destination(str(tmp_path), command=("/bin/sh", "-ec", hook))
    for key in (b"first", b"second"):
        leaf = make_certificate("web.lan", "../etc", "*.web.lan")
        files.write(destination, {"key.pem": key, "fullchain.pem": leaf + make_certificate("ca")})
        files.write(destination, {"crl.pem": b"crl"})
        commands.run_recorded(destination)
        assert (tmp_path / "seen").read_bytes() == b"web.lan *.web.lan\n" + key + leaf
    assert (tmp_path / "privkey.pem").stat().st_mode & 0o077 == 0
    files.remove(destination)
    assert [path.name for path in tmp_path.iterdir()] == ["seen"]


@pytest.mark.parametrize("name", ["cert.pem", "privkey.pem"])
def test_users_own_file_is_neither_replaced_nor_removed(tmp_path, name):
    (tmp_path / name).write_text("mine")
    destination = Destination(str(tmp_path), command=("/bin/true",))
    files.write(destination, {"key.pem": b"key", "fullchain.pem": make_certificate("web.lan")})
    files.remove(destination)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "mine"}
