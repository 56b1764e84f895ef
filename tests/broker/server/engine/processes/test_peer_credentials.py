"""Which Unix user may act as which service, based on kernel peer credentials."""

import pytest

from broker.common.errors import ForbiddenError
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.server.engine.processes.logic.peer_credentials import (
    ServiceUIDAllowlist,
    UnixPeerCredentials,
    make_local_connection_id,
    parse_unix_peer_credentials,
)
from broker.server.engine.processes.logic.remote import make_remote_connection_id
from broker.wire.ids import Service

CONSOLE_UID, GATEWAY_UID, WORKER_UID = 901, 902, 903
SERVICE_USERS = ServiceUIDAllowlist(
    {service: GATEWAY_UID if service is Service.GATEWAY else WORKER_UID for service in Service}
    | {Service.CONSOLE: CONSOLE_UID}
)


def test_parse_peer_address_returns_uid_and_pid() -> None:
    """The peer address format is `localhost:UID:GID:PID`, as in libzmq 4.3."""
    assert parse_unix_peer_credentials("localhost:901:7:4711") == UnixPeerCredentials(901, 4711)


@pytest.mark.parametrize(
    "address",
    [
        "",
        "nobody",
        "192.0.2.1",
        "localhost:901:7",
        "localhost:-1:7:1",
        "localhost:9:9:9:9",
        "a:b:c:d",
    ],
)
def test_malformed_peer_address_is_denied(address: str) -> None:
    """The peer credential check denies access if it cannot parse the address."""
    assert parse_unix_peer_credentials(address) is None
    with pytest.raises(ForbiddenError):
        SERVICE_USERS.authorize_peer(Service.GATEWAY, address)


@pytest.mark.parametrize("service", list(Service))
def test_only_service_user_and_root_may_act_as_service(service: Service) -> None:
    """A compromised gateway must not act as any other service."""
    mine = {Service.GATEWAY: GATEWAY_UID, Service.CONSOLE: CONSOLE_UID}.get(service, WORKER_UID)
    for uid in (mine, 0):
        assert SERVICE_USERS.authorize_peer(service, f"localhost:{uid}:1:5") == UnixPeerCredentials(
            uid, 5
        )
    for uid in {CONSOLE_UID, GATEWAY_UID, WORKER_UID, 1000} - {mine}:
        with pytest.raises(ForbiddenError, match=f"uid {uid} may not register as {service}"):
            SERVICE_USERS.authorize_peer(service, f"localhost:{uid}:1:5")


def test_allowed_uids_are_root_and_service_users() -> None:
    assert SERVICE_USERS.allowed_uids == {0, CONSOLE_UID, GATEWAY_UID, WORKER_UID}


def test_client_chosen_zeromq_identity_cannot_impersonate_another_process() -> None:
    """The client picks its routing identity, but the kernel supplies the PID."""
    victim = make_local_connection_id(b"console/1", "localhost:901:7:10")
    assert make_local_connection_id(b"console/1", "localhost:901:7:11") != victim
    assert make_local_connection_id(b"0console/1", "localhost:901:7:1") != victim
    assert make_local_connection_id(b"0/console/1", "localhost:901:7:1") != victim
    grant = RemoteWorkerGrant("g1", "nas", "m1", "ab" * 32)
    assert make_local_connection_id(
        make_remote_connection_id(grant, b"x"), "localhost:901:7:10"
    ) != make_remote_connection_id(grant, b"x")
    assert make_remote_connection_id(grant, victim) != victim
