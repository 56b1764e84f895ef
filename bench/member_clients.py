"""Members that run no node, and renew over mutual TLS."""

import contextlib
import ssl
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from bench.https_load_generator import HTTPSClient, connect_https_client
from bench.loopback_nodes import PORTS, BenchNode
from bench.standalone_broker import make_csr
from broker.wire.hosts.renewal import RenewCertificateBody
from broker.wire.node import Membership
from tests.support.workers.fake_members import FakeMemberState

UNTHROTTLED = 'renewal.attempt_every="0s"'


@contextlib.contextmanager
def open_member_connections(
    primary: BenchNode, members: Sequence[FakeMemberState], number: int
) -> Iterator[list[HTTPSClient]]:
    """Connect each member from its own address, because the gateway rate-limits by address."""
    membership = msgspec.json.decode(primary.paths.membership.read_bytes(), type=Membership)
    with contextlib.ExitStack() as stack:
        callers = []
        for index, member in enumerate(members):
            context = ssl.create_default_context(cadata=membership.root_pem)
            with tempfile.NamedTemporaryFile(dir=primary.paths.run) as pair:
                Path(pair.name).write_bytes(member.chain + member.key)
                context.load_cert_chain(pair.name)
            source = f"127.0.{number + 1}.{index + 1}"
            caller = connect_https_client(
                int(PORTS[1]), context, membership.server_name, source, primary.address
            )
            stack.enter_context(caller.tls_socket)
            callers.append(caller)
        yield callers


def make_renewal_body(host: str) -> bytes:
    return msgspec.json.encode(RenewCertificateBody(make_csr(host)))
