"""ACME external account binding (EAB) keys."""

from base64 import urlsafe_b64encode

from broker.server.rules.pki.eab import derive_eab_key


def test_encoded_eab_key_never_starts_with_dash() -> None:
    """The certbot CLI would parse an EAB key that starts with a dash as an option."""
    keys = [derive_eab_key(bytes(32), "ab" * 16, f"{number:032x}") for number in range(400)]
    assert len(set(keys)) == len(keys)
    assert not [key for key in keys if urlsafe_b64encode(key).startswith(b"-")]
