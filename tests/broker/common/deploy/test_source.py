"""What the root helper accepts from another program's files, and what it gives the node."""

import io
import os
import shlex
import subprocess
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    pkcs12,
)

from broker.common.deploy import helper, source_files, source_keys
from broker.common.deploy.messages import DeployRequest, DeployResult, Destination, Source
from broker.common.errors import FileRejectedError
from tests.support.pki.public_ca import NAME, PublicCA

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changing an owner requires root")
OTHER_USER = 1234


@pytest.fixture
def ca(tmp_path, monkeypatch):
    return PublicCA().trust(tmp_path, monkeypatch)


class Helper:
    """Serves requests for the service `mail`, whose source is two plain files."""

    def __init__(self, directory):
        self.directory, self.tls = directory, directory / "tls"
        self.certificate, self.key = directory / "mail.crt", directory / "mail.key"
        self.source = Source(str(self.certificate), str(self.key), (NAME,))

    def write(self, issued):
        self.certificate.write_bytes(issued.fullchain)
        self.key.write_bytes(issued.encode_key())
        return issued

    def send(self, files=None, **options):
        destination = Destination(
            str(self.tls), created=str(self.tls), pkcs12=True, source=self.source
        )
        (self.directory / "mail.json").write_bytes(helper.encode_description(destination))
        request, sink = DeployRequest("mail", files or {}, is_adding=True, **options), io.BytesIO()
        helper.serve(self.directory, io.BytesIO(msgspec.json.encode(request)), sink)
        assert b"PRIVATE KEY-----" not in sink.getvalue()
        return msgspec.json.decode(sink.getvalue(), type=DeployResult)

    def deploy(self, issued):
        return self.send({"fullchain.pem": issued.fullchain})


@pytest.fixture
def root(tmp_path):
    return Helper(tmp_path)


@pytest.mark.parametrize("intermediates", [0, 1, 3])
def test_node_gets_the_certificates_and_the_service_gets_the_key(
    root, tmp_path, monkeypatch, intermediates
):
    issued = PublicCA(intermediates).trust(tmp_path, monkeypatch).issue()
    root.source = issued.save(tmp_path / "letsencrypt")
    assert root.send(fetch=True).fullchain.encode() == issued.fullchain
    assert not root.tls.exists()
    assert not root.deploy(issued).step
    assert (root.tls / "combined.pem").read_bytes() == issued.encode_key() + issued.fullchain
    assert (root.tls / "chain.pem").read_text().count("BEGIN") == intermediates
    password = (root.tls / "keystore.password").read_bytes()
    stored = pkcs12.load_pkcs12((root.tls / "keystore.p12").read_bytes(), password)
    assert stored.cert.certificate == issued.chain[0]


@pytest.mark.parametrize("is_rsa", [False, True])
@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_traditional_key_is_converted(root, ca, is_rsa, encoding):
    issued = root.write(ca.issue(key=rsa.generate_private_key(65537, 2048) if is_rsa else None))
    key = issued.encode_key(PrivateFormat.TraditionalOpenSSL, encoding)
    if encoding is Encoding.PEM and not is_rsa:  # as acme.sh writes it
        key = (
            b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n" + key
        )
    root.key.write_bytes(key)
    root.certificate.write_bytes(
        issued.fullchain.replace(b"-\n-", b"-\n\n-").replace(b"\n", b"\r\n")
    )
    root.send(fetch=True)
    root.deploy(issued)
    assert (root.tls / "key.pem").read_bytes() == issued.encode_key()


def encrypt(issued):
    return issued.key.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    )


FAULTS = {
    "does not match": lambda root, ca: root.key.write_bytes(ca.issue().encode_key()),
    "untrusted CA": lambda root, _: root.write(PublicCA().issue()),
    f"lacks {NAME}": lambda root, ca: root.write(ca.issue("www.example.org")),
    "no intermediate": lambda root, ca: root.certificate.write_bytes(
        root.write(ca.issue()).chain[0].public_bytes(Encoding.PEM)
    ),
    "truncated": lambda root, _: os.truncate(root.key, 150),
    "is empty": lambda root, _: os.truncate(root.certificate, 0),
    "contains no": lambda root, _: root.certificate.write_bytes(b"\x30"),
    "No such file": lambda root, _: root.key.unlink(),
    "encrypted": lambda root, ca: root.key.write_bytes(encrypt(root.write(ca.issue()))),
    "not a regular file": lambda root, _: (root.key.unlink(), os.mkfifo(root.key)),
    "larger than": lambda root, _: os.truncate(root.certificate, 2 << 20),
    "no trusted roots": lambda root, _: os.truncate(root.directory / "roots.pem", 0),
}


@pytest.mark.parametrize("cause", FAULTS)
def test_refusal_names_its_cause_and_keeps_the_earlier_key(root, ca, cause):
    earlier = root.write(ca.issue())
    root.send(fetch=True)
    FAULTS[cause](root, ca)
    result = root.send(fetch=True)
    assert (result.step, result.fullchain) == ("issue", "")
    assert cause in result.fault.reason
    assert result.fault.advice
    assert not root.deploy(earlier).step


@pytest.mark.parametrize(
    ("recorded", "name", "step"),
    [(NAME, "*.example.org", ""), ("a.b.example.org", "*.example.org", "issue")],
)
def test_wildcard_covers_one_label(root, ca, recorded, name, step):
    root.write(ca.issue(name))
    root.source = msgspec.structs.replace(root.source, names=(recorded,))
    assert root.send(fetch=True).step == step


def test_only_keys_that_the_node_may_roll_back_to_are_kept(root, ca):
    first, second = ca.issue(), ca.issue()
    for issued in (first, second, ca.issue()):
        root.write(issued)
        root.send(fetch=True, keep=(source_keys.compute_id(first.fullchain), "../mail.key"))
    assert root.deploy(second).step == "copy"
    assert not root.deploy(first).step
    assert (root.tls / "key.pem").read_bytes() == first.encode_key()
    assert {file.stat().st_mode & 0o077 for file in root.directory.glob("mail.keys/*")} == {0}


def test_node_cannot_deploy_its_own_pair(root, ca):
    accepted, own = root.write(ca.issue()), ca.issue()
    root.send(fetch=True)
    for files in (
        {"fullchain.pem": own.fullchain},
        {"fullchain.pem": accepted.fullchain, "key.pem": own.encode_key()},
        {"combined.pem": own.encode_key() + own.fullchain},
    ):
        assert root.send(files).step == "copy"
    assert not root.tls.exists()


def test_service_without_a_source_has_nothing_to_fetch(root, ca):
    root.write(ca.issue())
    root.source = None
    assert root.send(fetch=True).step == "issue"


@needs_root
@pytest.mark.parametrize("link", ["file", "directory", "hard"])
def test_another_users_link_does_not_lead_to_roots_files(root, ca, tmp_path, link):
    secret = ca.issue().save(tmp_path / "letsencrypt")
    home = tmp_path / "caddy"
    home.mkdir()
    if link == "directory":
        (home / "site").symlink_to(Path(secret.key).parent)
    else:
        (home / "site").mkdir()
        os.chown(home / "site", OTHER_USER, -1)
        for target in map(Path, (secret.certificate, secret.key)):
            (os.link if link == "hard" else os.symlink)(
                target.resolve(), home / "site" / target.name
            )
    os.chown(home, OTHER_USER, -1)
    root.source = Source(f"{home}/site/fullchain.pem", f"{home}/site/privkey.pem", (NAME,))
    assert "another user's link" in root.send(fetch=True).detail


@needs_root
@pytest.mark.parametrize("is_run_as_root", [False, True])
def test_certbot_in_a_users_directory_is_read(root, ca, tmp_path, is_run_as_root):
    home = tmp_path / "ann"
    root.source = ca.issue().save(home)
    for path in (home, *(() if is_run_as_root else home.rglob("*"))):
        os.chown(path, OTHER_USER, -1, follow_symlinks=False)
    assert root.send(fetch=True).fullchain


@needs_root
def test_root_renews_in_directories_that_were_given_to_a_user(root, ca, tmp_path):
    home = tmp_path / "letsencrypt"
    root.source = ca.issue().save(home)
    for path in home.rglob("*"):
        os.chown(path, OTHER_USER, -1, follow_symlinks=False)
    source_files.require_readable_after_renewal(root.source)
    renewed = ca.issue()
    renewed.save(home)
    assert root.send(fetch=True).fullchain.encode() == renewed.fullchain


@needs_root
def test_link_that_would_fail_after_a_renewal_is_refused_with_a_chown_that_helps(
    root, ca, tmp_path
):
    home = tmp_path / "letsencrypt"
    root.source = ca.issue().save(home)
    archive = home / "archive" / NAME
    for path in (home / "live" / NAME, *archive.iterdir()):
        os.chown(path, OTHER_USER, -1)
    with pytest.raises(FileRejectedError) as refusal:
        source_files.require_readable_after_renewal(root.source)
    ca.issue().save(home)
    fault = root.send(fetch=True).fault
    assert (fault.cause, fault.advice) == ("unsafe_link", refusal.value.hint)
    subprocess.run(shlex.split(fault.advice.partition("sudo ")[2]), check=True)
    assert root.send(fetch=True).fullchain
