"""The OpenSSH formats that need no cryptography: KRLs, fingerprints and host patterns."""

import base64
import hashlib
import ipaddress
import string
import struct
from collections.abc import Iterable, Iterator

from broker.wire.hostname import is_dns_name
from broker.wire.people.ssh_trust import SSHAnchors, SSHAuthority, SSHRevocations

# From OpenSSH's PROTOCOL.krl.
KRL_MAGIC = b"SSHKRL\n\0"
SECTION_CERTIFICATES = b"\x01"
SECTION_SHA256 = b"\x05"
SERIAL_LIST = b"\x20"
SERIAL_RANGE = b"\x21"
KEY_IDS = b"\x23"

SSH_PORT = 22
SHORT_NAMES = "*,!*.*,!*:*,!localhost"
"""Matches names without a dot, except for IPv6 addresses and a name that no certificate has."""
NO_LETTERS = tuple(f"!*{letter}*" for letter in string.ascii_lowercase)
"""Keeps a pattern such as `10.*` from matching a DNS name such as 10.example.com."""


def encode_krl(revoked: SSHRevocations) -> bytes:
    """Return a key revocation list. Equal contents give equal bytes, so files can be compared."""
    # Format 1, then the KRL's version, date and flags, a reserved string and a comment.
    krl = KRL_MAGIC + struct.pack(">IQQQ", 1, 0, 0, 0) + _string(b"") + _string(b"certmesh")
    if certificates := b"".join(_encode_certificate_subsections(revoked)):
        # An empty CA key matches every CA. The second string is reserved.
        krl += SECTION_CERTIFICATES + _string(_string(b"") + _string(b"") + certificates)
    if revoked.keys:
        hashes = b"".join(_string(bytes.fromhex(key)) for key in sorted(set(revoked.keys)))
        krl += SECTION_SHA256 + _string(hashes)
    return krl


def decode_krl_keys(krl: bytes) -> tuple[str, ...]:
    """Return the key hashes in a list from `encode_krl`, or raise `ValueError` if it is damaged."""
    header = encode_krl(SSHRevocations())
    keys = []
    if not krl.startswith(header):
        raise ValueError("the revocation list has an unknown header")
    rest = memoryview(krl)[len(header) :]
    while rest:
        has_keys = bytes(rest[:1]) == SECTION_SHA256
        section, rest = _split_string(rest[1:])
        while has_keys and section:
            key, section = _split_string(section)
            if len(key) != hashlib.sha256().digest_size:
                raise ValueError("the revocation list has a malformed key hash")
            keys.append(key.hex())
    return tuple(keys)


def _split_string(data: memoryview) -> tuple[memoryview, memoryview]:
    if (end := 4 + int.from_bytes(data[:4], "big")) > len(data):
        raise ValueError("the revocation list is truncated")
    return data[4:end], data[end:]


def _encode_certificate_subsections(revoked: SSHRevocations) -> Iterator[bytes]:
    # Serial 0 or a reversed range would make OpenSSH reject the file, and with it every key.
    if serials := b"".join(sorted({bytes.fromhex(s.serial) for s in revoked.serials} - {bytes(8)})):
        yield SERIAL_LIST + _string(serials)
    for first, last in sorted({(int(r.first, 16), int(r.last, 16)) for r in revoked.ranges}):
        if 0 < first <= last:
            yield SERIAL_RANGE + _string(struct.pack(">QQ", first, last))
    if key_ids := b"".join(_string(key_id.encode()) for key_id in sorted(set(revoked.key_ids))):
        yield KEY_IDS + _string(key_ids)


def _string(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def format_ssh_ca_public_key(key: str) -> str:
    """Format a `CAPublicKey` as in a `.pub` file."""
    blob = _string(b"ssh-ed25519") + _string(bytes.fromhex(key))
    return f"ssh-ed25519 {base64.b64encode(blob).decode()}"


def hash_public_key(line: str) -> str:
    """Return the hex SHA-256 hash of the key in a well-formed OpenSSH public key line."""
    return hashlib.sha256(base64.b64decode(line.split()[1])).hexdigest()


def hash_ca_key(key: str) -> str:
    """Return the key hash of a `CAPublicKey`."""
    return hash_public_key(format_ssh_ca_public_key(key))


def format_fingerprint(key_hash: str) -> str:
    """Format a key hash as `ssh-keygen -l` does."""
    return "SHA256:" + base64.b64encode(bytes.fromhex(key_hash)).decode().rstrip("=")


def list_known_hosts_patterns(anchors: SSHAnchors) -> list[str]:
    """Return the `known_hosts` pattern lists for the hosts that the SSH CA is trusted for.

    SSH CAs have no name constraints, so these patterns are the only limit. Root writes them into
    configuration files, so anything but a plain domain or network is left out.
    """
    domains = filter(is_dns_name, (name.removeprefix("*.") for name in anchors.names))
    names = ",".join(f"{domain},*.{domain}" for domain in domains)
    addresses = [*_iter_address_patterns(anchors.networks)]
    networks = ",".join((*addresses, *NO_LETTERS)) if addresses else ""
    return [patterns for patterns in (names, SHORT_NAMES, networks) if patterns]


def _iter_address_patterns(networks: Iterable[str]) -> Iterator[str]:
    """Yield wildcards for the IPv4 networks, splitting each at the next octet boundary."""
    for text in networks:
        try:
            network = ipaddress.IPv4Network(text)
        except ValueError:
            continue
        if network.is_loopback or not network.prefixlen:
            continue
        octets = -(-network.prefixlen // 8)
        for subnet in network.subnets(new_prefix=octets * 8):
            parts = str(subnet.network_address).split(".")
            yield ".".join((*parts[:octets], "*")[: len(parts)])


def format_known_hosts(anchors: SSHAnchors, ports: Iterable[int] = ()) -> str:
    """Return the `known_hosts` lines that trust the host CAs, on port 22 and on `ports`.

    OpenSSH applies the lines for port 22 to every port, but Go's client does not.
    """
    plain = list_known_hosts_patterns(anchors)
    others = [_add_port(line, port) for port in sorted({*ports} - {SSH_PORT}) for line in plain]
    return "".join(
        f"@cert-authority {patterns} {format_ssh_ca_public_key(ca.host_ca)} "
        f"certmesh-{ca.pin[:16]}\n"
        for ca in anchors.authorities
        for patterns in (*plain, *others)
    )


def format_revoked_host_cas(replaced: Iterable[SSHAuthority]) -> str:
    """Return the `known_hosts` lines that override the trust in these CAs' earlier lines."""
    return "".join(
        f"@revoked * {format_ssh_ca_public_key(ca.host_ca)} certmesh-{ca.pin[:16]}\n"
        for ca in replaced
    )


def _add_port(patterns: str, port: int) -> str:
    return ",".join(
        f"![{pattern[1:]}]:{port}" if pattern.startswith("!") else f"[{pattern}]:{port}"
        for pattern in patterns.split(",")
    )


def format_trusted_user_ca_keys(anchors: SSHAnchors) -> str:
    """Return the contents of a `TrustedUserCAKeys` file."""
    return "".join(
        f"{format_ssh_ca_public_key(ca.user_ca)} certmesh-{ca.pin[:16]}\n"
        for ca in anchors.authorities
    )
