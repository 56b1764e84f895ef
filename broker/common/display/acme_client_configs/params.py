"""The values that an ACME client's setup is made from."""

import msgspec

from broker.common.display.acme_address import CAAddress, get_ca_address
from broker.wire.certificates.acme import GuestEABCredentials
from broker.wire.hostname import looks_like_ip_address

PLACEHOLDER_LABEL = "NAME"
LOCAL_EMAIL = "root@localhost"
PLACEHOLDER_EMAIL = "admin@example.org"
"""Placeholder for forms that require a full email address. No mail is sent to it."""


class ACMEClientConfigParams(msgspec.Struct, frozen=True):
    """The CA address, names and external account binding key for an ACME client's configuration."""

    ca_address: CAAddress
    mesh: str
    names: tuple[str, ...]
    kid: str
    key: str
    needs_challenge: bool = False
    label: str = "device"

    @property
    def root_certificate_path(self) -> str:
        """Path of the root certificate on the client's machine."""
        return f"/etc/ssl/certmesh-{self.mesh}.pem"


def build_params(invitation: GuestEABCredentials) -> ACMEClientConfigParams:
    """Return the ACME client setup for a guest's external account binding credentials.

    If the guest has only a domain and no names, a placeholder name in that domain is used.
    """
    placeholders = tuple(
        domain if looks_like_ip_address(domain) else f"{PLACEHOLDER_LABEL}.{domain}"
        for domain in invitation.below[:1]
    )
    return ACMEClientConfigParams(
        get_ca_address(invitation.door),
        invitation.door.mesh,
        invitation.names or placeholders,
        invitation.kid,
        invitation.key,
        needs_challenge=bool(invitation.below),
        label=invitation.label,
    )
