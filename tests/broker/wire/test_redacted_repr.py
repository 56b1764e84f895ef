"""Messages that carry a secret have a redacted repr, so logs and tracebacks cannot leak it."""

import importlib
import pkgutil
from collections.abc import Iterator

import msgspec
import pytest

import broker.wire
from broker.wire import messages
from broker.wire.base import RedactedRepr
from broker.wire.ids import UnixSeconds
from broker.wire.people.tokens import TokenCreated

SECRET_FIELD_NAMES = frozenset(
    {
        "half",
        "invite_secret",
        "kit",
        "new_passphrase",
        "passphrase",
        "recovery",
        "secret",
        "ticket_secret",
        "token",
        "totp",
        "totp_code",
        "totp_key",
        "totp_uri",
    }
)


def find_structs_with_secret_fields() -> Iterator[type[msgspec.Struct]]:
    """Yield every wire struct that has a secret field, including the derived API bodies."""
    for endpoint in messages.ENDPOINTS:
        if endpoint.body and SECRET_FIELD_NAMES & set(endpoint.body_fields):
            yield endpoint.body
    for module in pkgutil.walk_packages(broker.wire.__path__, "broker.wire."):
        for candidate in vars(importlib.import_module(module.name)).values():
            if (
                isinstance(candidate, type)
                and issubclass(candidate, msgspec.Struct)
                and candidate.__module__ == module.name
                and SECRET_FIELD_NAMES & set(candidate.__struct_fields__)
            ):
                yield candidate


@pytest.mark.parametrize(
    "struct", list(find_structs_with_secret_fields()), ids=lambda struct: struct.__name__
)
def test_struct_with_secret_field_has_redacted_repr(struct: type[msgspec.Struct]) -> None:
    assert issubclass(struct, RedactedRepr)


def test_redacted_repr_shows_only_class_name_and_encoding_is_unchanged() -> None:
    made = TokenCreated("cmt_secret", "ab", "grafana", ("read",), UnixSeconds(1))
    assert repr(made) == "TokenCreated(...)"
    assert made.__rich_repr__() == []
    assert msgspec.json.decode(msgspec.json.encode(made), type=TokenCreated) == made
