"""Parsing SSH public keys, deriving SSH CA keys, and SSH host name patterns."""

import base64
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from broker.cli.ssh.inputs import read_key_file
from broker.common.certfiles import ssh
from broker.common.certfiles.ssh import encode_public_key, parse_public_key
from broker.common.errors import FileRejectedError
from broker.common.host import openssh
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.ssh import get_ssh_ca_public_key
from broker.wire.people.ssh_formats import (
    NO_LETTERS,
    SHORT_NAMES,
    encode_krl,
    hash_public_key,
    list_known_hosts_patterns,
)
from broker.wire.people.ssh_trust import RevokedSSHSerial, SSHAnchors, SSHRevocations
from tests.support.mesh.ssh_helpers import make_ssh_public_key

KEY = make_ssh_public_key()
FIDO_TYPE = b"sk-ssh-ed25519@openssh.com"
FIDO_BLOB = b"".join(len(part).to_bytes(4) + part for part in (FIDO_TYPE, bytes(32), b"ssh:"))
FIDO = f"{FIDO_TYPE.decode()} {base64.b64encode(FIDO_BLOB).decode()}"
WEAK = encode_public_key(rsa.RSAPublicNumbers(65_537, (1 << 1023) + 1).public_key())


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "empty"),
        ("<html>", "no SSH public key"),
        ("-----BEGIN PUBLIC KEY-----", "PEM"),
        (f"{KEY}\n{KEY}", "2 keys"),
        (f'command="ls" {KEY}', "options"),
        ("-----BEGIN OPENSSH PRIVATE KEY-----\nsecret", "private key"),
        ("---- BEGIN SSH2 PUBLIC KEY ----", "incomplete"),
        (KEY[:-8], "damaged"),
        (KEY[:-7], "damaged"),
        (KEY.replace("ssh-ed25519", "ssh-rsa"), "damaged"),
        (FIDO, "FIDO"),
        (WEAK, "1024-bit"),
    ],
    ids=range(12),
)
def test_unusable_key_is_rejected_with_a_reason(text: str, reason: str) -> None:
    with pytest.raises(FileRejectedError, match=reason) as raised:
        parse_public_key(text, "id.pub")
    assert raised.value.hint
    assert "secret" not in raised.value.detail


def test_comment_and_line_endings_do_not_change_a_key() -> None:
    assert parse_public_key(f"\ufeff{KEY} ann@läptop\r\n\r\n", "id.pub").line == KEY


BLOB = KEY.split()[1]
RFC_4716 = (
    '---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: "a long \\\r\ncomment"\r\n'
    f"{BLOB[:64]}\r\n{BLOB[64:]}\r\n---- END SSH2 PUBLIC KEY ----\r\n"
)


@pytest.mark.parametrize(
    "content",
    [
        f"{KEY} ann\r\n".encode("utf-16"),
        f"{KEY} jürgen\n".encode("cp1252"),
        KEY.replace(" ", "\u00a0").encode(),
        RFC_4716.encode(),
        f"Public key portion is:\n{KEY} ann\nFingerprint: SHA256:abc\n".encode(),
        f"{KEY[:76]}\r\n{KEY[76:]} ann\r\n".encode(),
        f"{KEY} ann".replace(" ", "\n").encode(),
    ],
    ids=["powershell", "legacy-comment", "web-page", "putty", "dropbear", "folded", "word-wrapped"],
)
def test_key_is_read_as_other_programs_save_it(tmp_path: Path, content: bytes) -> None:
    (file := tmp_path / "key").write_bytes(content)
    assert parse_public_key(read_key_file(str(file)), "key").line == KEY


@pytest.mark.parametrize(
    "prefix",
    ['from="10.0.0.0/8",no-pty', f'command="echo \\" {FIDO} x"', "nas,10.0.0.2"],
    ids=range(3),
)
def test_key_is_revoked_from_its_line_in_authorized_keys_or_known_hosts(prefix: str) -> None:
    assert ssh.hash_key_for_revocation(f"{prefix} {KEY} ann", "line") == hash_public_key(KEY)


def test_keys_that_cannot_be_certified_can_be_revoked_but_truncated_ones_cannot() -> None:
    assert len({ssh.hash_key_for_revocation(text, "id.pub") for text in (FIDO, WEAK, KEY)}) == 3
    with pytest.raises(FileRejectedError):
        ssh.hash_key_for_revocation(KEY[:-8], "id.pub")


def test_ssh_ca_keys_derived_from_the_issuing_key_match_known_vectors() -> None:
    issuer = object.__new__(Issuer)
    issuer._key = ec.derive_private_key(1, ec.SECP256R1())
    keys = [get_ssh_ca_public_key(issuer, usage)[:16] for usage in ("host", "user")]
    assert keys == ["37d63a53df21cff2", "0aa5e356cce4fdc8"]


def test_ssh_host_patterns_match_only_names_and_networks_allowed_by_policy() -> None:
    names = ("*.home.arpa", "*", "*.x\nProxyCommand y")
    networks = (
        "10.0.0.0/8",
        "172.16.0.0/15",
        "192.168.1.2/31",
        "127.0.0.0/8",
        "0.0.0.0/0",
        "fd00::/8",
    )
    assert list_known_hosts_patterns(SSHAnchors((), names, networks)) == [
        "home.arpa,*.home.arpa",
        SHORT_NAMES,
        ",".join(("10.*,172.16.*,172.17.*,192.168.1.2,192.168.1.3", *NO_LETTERS)),
    ]


def test_serial_zero_is_omitted_from_the_krl() -> None:
    zero = SSHRevocations(serials=(RevokedSSHSerial("0" * 16, 1),))
    assert encode_krl(zero) == encode_krl(SSHRevocations())


def test_symlink_in_the_live_directory_is_replaced_instead_of_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, target = tmp_path / "live", tmp_path / "elsewhere"
    monkeypatch.setattr(openssh, "LIVE_DIR", live)
    live.mkdir()
    openssh.write_if_changed(target, b"list")
    for link in (live / "users.krl", tmp_path / "sshd_config"):
        link.symlink_to(target)
    assert openssh.read_file(tmp_path / "sshd_config") == b"list"
    assert openssh.read_file(live / "users.krl") == b""
    assert openssh.write_if_changed(live / "users.krl", b"list")
    target.unlink()
    assert (live / "users.krl").read_bytes() == b"list"
