"""Runs a seed with short revocation lists, and checks every bundle that a primary signs."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.revocation.kinds import KINDS
from broker.server.authority.signing import bundle
from broker.server.engine.node.logic import revocations
from broker.wire.hosts.roster import TrustBundleContents


@contextmanager
def limit_lists(limit: int, cut: set[str]) -> Iterator[None]:
    """Limit the lists of `other_revocations`, and add those that a bundle cuts to `cut`."""
    build = bundle._build_bundle_body

    def build_and_check(authority: AuthorityState, now: UnixSeconds) -> TrustBundleContents:
        body = build(authority, now)
        listed = revocations.list_revocations_in_bundle(body)
        for name, kind in KINDS.items():
            ids = kind.list_ids(authority.ledger, revocations.REMEMBERED_MAX)
            if any(revocations.make_key(name, one) not in listed for one in ids):
                assert name in body.incomplete, f"the list {name} was cut silently"
        cut.update(body.incomplete)
        return body

    with (
        mock.patch.object(revocations, "BUNDLE_OTHERS_MAX", limit),
        mock.patch.object(bundle, "_build_bundle_body", build_and_check),
    ):
        yield
