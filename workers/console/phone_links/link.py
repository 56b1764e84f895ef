"""One link, and who may see its address and password."""

from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from broker.common import sentences
from broker.common.errors import MeshError
from broker.common.units import UnixSeconds
from broker.wire.certificates.phone_link import PhoneLink
from broker.wire.command_spans import pack
from workers.console.dashboard_auth import identify_login
from workers.console.phone_links.handover import Handover, RevokedLinkError
from workers.shared.httpserver.routes import Caller
from workers.shared.trust_page.content import TrustPageContent


class OpenLink(NamedTuple):
    """What anybody who may make links learns of one. `is_own` means that they made it."""

    link_id: str
    label: str
    operator: str
    expires_at: UnixSeconds
    is_used: bool
    is_own: bool


@dataclass(kw_only=True)
class Link:
    """`handover` and `secret`, the path that the phone asks for, last until it closes.

    A link whose device was revoked stays on the port until then, to tell the phone so.
    """

    view: PhoneLink
    maker: Caller
    secret: str
    handover: Handover | None
    page: TrustPageContent
    is_root_optional: bool
    revocation: RevokedLinkError | None = None

    @property
    def works(self) -> bool:
        return self.handover is not None and self.revocation is None

    @property
    def is_waiting(self) -> bool:
        """Whether a phone has yet to fetch its file."""
        return self.works and not self.view.sent_to

    def is_made_by(self, caller: Caller) -> bool:
        return identify_login(caller) == identify_login(self.maker)

    async def check_revocation(self) -> None:
        """Ask the CA each time, because access can be ended on any host."""
        if self.handover is None:
            return
        revocation = None
        try:
            await self.handover.require_not_revoked()
        except RevokedLinkError as error:
            revocation = error
        except MeshError:  # the file is not sent without an answer
            return
        if self.handover is not None:  # closing an unused link revokes its certificate too
            self.revocation = revocation

    def describe(self) -> PhoneLink:
        """Return what only its maker may see."""
        if self.revocation is None:
            return self.view
        return replace(add_error(self.view, self.revocation), url="", password="", is_revoked=True)

    def summarize(self, caller: Caller) -> OpenLink:
        return OpenLink(
            link_id=self.view.link_id,
            label=self.view.label,
            operator=self.maker.operator,
            expires_at=self.view.expires_at,
            is_used=bool(self.view.sent_to),
            is_own=self.is_made_by(caller),
        )


def add_error(view: PhoneLink, error: MeshError) -> PhoneLink:
    parts = filter(None, (error.marked_detail, error.marked_hint))
    return replace(view, **pack(error=sentences.join("; ", parts)))
