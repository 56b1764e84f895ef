"""End a person's access with single requests, because a primary on 0.4.0 lacks `EndAccess`."""

from broker.cli.api.client import APIClient
from broker.common.errors import MeshError
from broker.wire.api import APIRequest
from broker.wire.base import Reply
from broker.wire.people.access import AccessKind
from broker.wire.revocation.enforcement import ListAccess


class OlderPrimary:
    def __init__(self, api: APIClient) -> None:
        self._api = api
        self._successes = 0

    def call[R: Reply](self, request: APIRequest[R]) -> R:
        reply = self._api.call(request)
        self._successes += 1
        return reply

    def count_changes(self) -> int:
        """Not every reply says whether it changed something, so each success counts."""
        return self._successes

    def is_fatal(self, _error: MeshError, /) -> bool:
        """Earlier requests are committed already, and the operator must see their results."""
        return False

    def has_ssh_user(self, name: str) -> bool:
        return self._has(name, AccessKind.SSH_USER)

    def has_holder(self, name: str) -> bool:
        return self._has(name, AccessKind.DEVICE, AccessKind.SERVICE, AccessKind.HOST)

    def _has(self, name: str, *kinds: AccessKind) -> bool:
        found = self._api.call(ListAccess(name)).access
        return any(one.name == name and one.kind in kinds for one in found)
