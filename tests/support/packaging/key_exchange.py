"""Print the key exchange groups that a node's TLS contexts negotiate on this interpreter.

Usage: python -m tests.support.packaging.key_exchange SETTINGS_FILE
Both ends use that node's identity. No test tool is imported, so the packages' Python can run this.
"""

import json
import ssl
import sys
from contextlib import suppress
from io import BytesIO
from pathlib import Path

from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.sections import Settings
from broker.wire.json_files import decode_json
from broker.wire.node import Membership
from workers.gateway.tls import build_tls_contexts
from workers.shared.certificates.root import load_trusted_roots
from workers.shared.httpserver.tls import load_tls_material
from workers.shared.peers import transport
from workers.shared.peers.session import ClientCredentials

GROUPS = {0x001D: "X25519", 0x11EC: "X25519MLKEM768"}
KEY_SHARE = 51


def negotiate(client: ssl.SSLContext, server: ssl.SSLContext, name: str) -> str:
    """Complete a handshake in memory, and return the group that the server chose."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    calling = client.wrap_bio(to_client, to_server, server_hostname=name)
    answering = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (calling, answering):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    reply = to_client.read()
    to_client.write(reply)
    calling.do_handshake()
    answering.do_handshake()
    return read_group(BytesIO(reply))


def read_group(server_hello: BytesIO) -> str:
    """Return the group in the `key_share` extension (RFC 8446, sections 4.1.3 and 4.2.8)."""

    def read_number(size_bytes: int) -> int:
        field = server_hello.read(size_bytes)
        assert len(field) == size_bytes, "the ServerHello has no key_share"
        return int.from_bytes(field)

    server_hello.read(5 + 4 + 2 + 32)  # the two headers, the version and the random value
    server_hello.read(read_number(1))  # the session ID
    server_hello.read(2 + 1 + 2)  # the cipher suite, the compression and the extensions' length
    while read_number(2) != KEY_SHARE:
        server_hello.read(read_number(2))
    read_number(2)
    return GROUPS[read_number(2)]


def main(paths: Paths) -> None:
    membership = decode_json(paths.membership.read_bytes(), Membership)
    name = membership.server_name
    listeners = build_tls_contexts(load_tls_material(paths))
    joining = transport.create_pinned_root_tls_context(*load_trusted_roots(membership))
    _, member = ClientCredentials(paths, membership).get_current_tls_context()
    _, classical = ClientCredentials(paths, membership).get_current_tls_context()
    classical.set_ecdh_curve("X25519")
    groups = {
        "enrollment": negotiate(joining, listeners.enroll, name),
        "mesh": negotiate(member, listeners.mesh, name),
        "classical peer": negotiate(classical, listeners.mesh, name),
    }
    json.dump(groups, sys.stdout)


if __name__ == "__main__":
    main(resolve_node_paths(Path(sys.argv[1]), Settings()))
