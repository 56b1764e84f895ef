"""Create meshes as releases up to 0.3.0 did, with the root key only on the first node."""

from contextlib import AbstractContextManager
from unittest import mock

from broker.server.rules.pki import shared_root_key


def unshared_root_key() -> AbstractContextManager[object]:
    return mock.patch.object(shared_root_key, "encrypt_with_secret", return_value=b"")
