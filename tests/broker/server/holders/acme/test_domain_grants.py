"""Allowing a guest (an ACME client that is not a mesh member) any name in a domain.

Each name must still be validated by a challenge.
"""

from pathlib import Path

import pytest

from broker.common.errors import ConflictError, NameNotAllowedError
from broker.wire.certificates.acme import CreateGuestEABCredentials, GuestEABCredentials
from broker.wire.certificates.guests import (
    ChangeGuestNames,
    GuestCertificateIssued,
    GuestView,
    IssueGuestCertificate,
)
from broker.wire.ids import Service
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr

APPS = "apps.home.arpa"


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A broker with an ACME listener configured."""
    return InProcessBroker.create_with_new_mesh(home, listen={"acme": "127.0.0.1:7646"})


def create_guest_eab_credentials(
    broker: InProcessBroker, *names: str, below: tuple[str, ...] = (APPS,)
) -> GuestEABCredentials:
    """Invite an ACME client with these names and domains."""
    request = CreateGuestEABCredentials("proxy", names, "ann", below)
    return broker.ask(Service.CONSOLE, request, GuestEABCredentials)


def change_domain_grants(
    broker: InProcessBroker, *, below: tuple[str, ...] = (), remove: tuple[str, ...] = ()
) -> object:
    """Add or remove grants and return the guest's domains."""
    request = ChangeGuestNames("proxy", (), remove, "ann", below)
    return broker.ask(Service.CONSOLE, request, GuestView).guest.below


def test_domain_grants_can_be_added_and_removed(broker: InProcessBroker) -> None:
    assert create_guest_eab_credentials(broker).below == (APPS,)
    assert create_guest_eab_credentials(broker, below=()).below == (APPS,)
    assert create_guest_eab_credentials(
        broker, "web.home.arpa", below=("*.lab.home.arpa",)
    ).below == (
        APPS,
        "lab.home.arpa",
    )
    assert change_domain_grants(broker, below=("dev.home.arpa",), remove=(APPS,)) == (
        "lab.home.arpa",
        "dev.home.arpa",
    )
    with pytest.raises(ConflictError, match="not granted to proxy"):
        change_domain_grants(broker, remove=(APPS,))


@pytest.mark.parametrize("domain", ["example.com", "8.8.8.8"])
def test_invite_rejects_out_of_policy_domain(broker: InProcessBroker, domain: str) -> None:
    with pytest.raises(NameNotAllowedError, check=has_reason(Reason.NAME_OUTSIDE_POLICY)):
        create_guest_eab_credentials(broker, below=(domain,))


def test_manual_issuance_fails_for_guest_with_only_domain_grants(broker: InProcessBroker) -> None:
    create_guest_eab_credentials(broker)
    request = IssueGuestCertificate("proxy", make_csr("proxy"), (), None, 0, "csr", "ann")
    with pytest.raises(ConflictError, match="no granted names"):
        broker.ask(Service.CONSOLE, request, GuestCertificateIssued)
