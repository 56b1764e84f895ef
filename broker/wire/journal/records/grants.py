"""Journal records about standing grants, which have a random ID and can only be withdrawn."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Host, Text


class DomainGranted(JournalRecord, frozen=True, tag="domain.granted"):
    """An operator let a member take unused service names below `domain` without an approval."""

    grant_id: Hex
    member_id: Hex
    host: Host
    domain: Host

    @property
    def subject(self) -> str:
        return make_domain_subject(self.member_id, self.domain)


class NameTaken(JournalRecord, frozen=True, tag="domain.name_taken"):
    """A member used its domain grant to get `name` for its service `label`."""

    grant_id: Hex
    host: Host
    label: Host
    name: Host


class SiteListCreated(JournalRecord, frozen=True, tag="site.list_created"):
    """A service got a list of whom it admits. `site` is its name, for the audit log.

    `names` are the site's DNS names, which no other record has if its certificate is another CA's.
    """

    service_id: Hex
    site: Text
    names: tuple[Host, ...] = ()


class SiteGranted(JournalRecord, frozen=True, tag="site.granted"):
    """A site admits the person `name`, or the machine `holder_id`, which then had that name."""

    grant_id: Hex
    service_id: Hex
    site: Text
    name: Text
    holder_id: Hex = ""

    @property
    def person(self) -> str:
        return "" if self.holder_id else self.name

    @property
    def subject(self) -> str:
        return make_site_subject(self.service_id, self.holder_id or self.name)


class GrantWithdrawn(JournalRecord, frozen=True, tag="grant.withdrawn"):
    """A standing grant was permanently withdrawn. `what` describes it for the audit log.

    In a merge, it also ends the grants with the same `subject` that its primary had not seen, so
    it is written even if no grant is known. `grant_id` is then empty. `subject` is empty if a merge
    or a recovery wrote the record, because that is no new decision. `empties_list` means that
    a host ended a site's whole list, which says nothing about the person.
    """

    grant_id: Hex
    what: Text
    subject: Text = ""
    empties_list: bool = False


def make_domain_subject(member_id: str, domain: str) -> str:
    return f"domain:{member_id}:{domain}"


def make_site_subject(service_id: str, person_or_holder_id: str) -> str:
    return f"site:{service_id}:{person_or_holder_id}"
