"""Hide the sites' lists from anyone who downloads the trust bundle, and read them again. No I/O.

A holder's ID is random, and its certificate supplies it. So the check can tell whether a site
admits the certificate in front of it, and under which name, although the bundle names nobody.
"""

import hashlib
from collections.abc import Iterable
from urllib.parse import quote

from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from broker.wire.certificates import lesser_serials
from broker.wire.revocation.site_lists import SealedHolder, SealedLists

DIGEST_BYTES = 16
NAME_BLOCK_BYTES = 40
"""Names are padded to a multiple of this, because their lengths would identify people."""


def _hash(*parts: str) -> bytes:
    return hashlib.sha256("\0".join(("certmesh-site-list", *parts)).encode()).digest()


def hash_site(member_id: str, service: str) -> bytes:
    return _hash("site", member_id, service)[:DIGEST_BYTES]


def hash_holder(holder_id: str) -> bytes:
    return _hash("holder", holder_id)[:DIGEST_BYTES]


def get_listed_id(holder_id: str, serial: int) -> str:
    """Return the ID under which the lists must have a certificate.

    That is its holder's, unless a lesser caller obtained it. It then needs an entry of its own.
    """
    return f"{holder_id}/{serial:x}" if lesser_serials.is_marked(serial) else holder_id


def _make_cipher(holder_id: str) -> AESSIV:
    return AESSIV(_hash("name", holder_id))


def seal(holder_id: str, name: str) -> SealedHolder:
    text = name.encode()
    padded = text + bytes(-len(text) % NAME_BLOCK_BYTES)
    return SealedHolder(hash_holder(holder_id), _make_cipher(holder_id).encrypt(padded, None))


def remove_revoked(
    lists: SealedLists, grant_ids: Iterable[str], service_ids: Iterable[str]
) -> SealedLists:
    """Return the lists without these grants, and without those of these services."""
    withdrawn = set(grant_ids)
    revoked = set(map(hash_holder, service_ids))
    sites = tuple(
        replace(site, grants=tuple(g for g in site.grants if g.grant_id.hex() not in withdrawn))
        for site in lists.sites
        if site.service not in revoked
    )
    return replace(lists, sites=sites)


class HostLists:
    """The lists of one host's sites."""

    def __init__(self, lists: SealedLists, member_id: str) -> None:
        self._member_id = member_id
        self._sites = {
            site.digest: frozenset(grant.visitor for grant in site.grants) for site in lists.sites
        }
        self._holders: dict[bytes, list[tuple[int, bytes, bool]]] = {}
        for index, visitor in enumerate(lists.visitors):
            for holder in visitor.holders:
                entry = (index, holder.name, visitor.is_machine)
                self._holders.setdefault(holder.digest, []).append(entry)

    def find_user(self, service: str, holder_id: str) -> str | None:
        """Return the `Remote-User` under which a site admits a holder, or None if it does not.

        A person's name is quoted, so that it cannot imitate a machine's.
        """
        admitted = self._sites.get(hash_site(self._member_id, service), frozenset())
        for index, sealed, is_machine in self._holders.get(hash_holder(holder_id), ()):
            if index in admitted:
                name = _make_cipher(holder_id).decrypt(sealed, None).rstrip(b"\0").decode()
                return name if is_machine else quote(name, safe="@+")
        return None
