"""The journal records of who owns a credential, and whose access has ended."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Text


class OwnerSet(JournalRecord, frozen=True, tag="access.owner_set"):
    """A credential was given an owner, or none if `person` is empty. The last writer wins.

    `credential_id` is an SSH key's hash or the ID of a guest, token or member, so a renewal keeps
    the owner and a later credential with the same name does not. `what` and `name` are for the
    audit log. `is_unconfirmed` means that a token or session chose the owner of an existing one.

    `by_admin` is whether root or an administrator chose a device's owner, and is null in an older
    release's record. `confirmed_serials` are the certificates that a lesser caller had obtained for
    the device by then, which count as the owner's from now on. `typed_name` is `person` as it
    was typed, if that differs. It is only for display.
    """

    credential_id: Hex
    what: Text
    name: Text
    person: Text
    is_unconfirmed: bool = False
    by_admin: bool | None = None
    confirmed_serials: tuple[Hex, ...] = ()
    typed_name: Text = ""


class AccessEnded(JournalRecord, frozen=True, tag="access.ended"):
    """An operator ended a person's access. Each revocation has its own record.

    This one lets a merge find what another primary gave the person meanwhile. `also` and `keep` are
    the names that the operator added and spared.
    """

    person: Text
    also: tuple[Text, ...] = ()
    keep: tuple[Text, ...] = ()

    @property
    def people(self) -> set[str]:
        """The names that leave every site's list. Of `also`, only a sign-in's label is a person."""
        sign_ins = (name for name in self.also if "@" in name or "_" in name)
        names = {self.person, *sign_ins}
        return names | {name.strip().lower() for name in names}
