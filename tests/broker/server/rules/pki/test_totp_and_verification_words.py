"""TOTP codes, and the verification words that are compared to approve a join request."""

from urllib.parse import parse_qs, urlparse

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.common.errors import MalformedMessageError
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.totp import build_otpauth_uri, find_matching_time_step, format_totp_key
from broker.wire.hosts.verification_words import derive_verification_words
from tests.support.pki.factories import TOTP_SECRET, authority, make_csr_der

# RFC 6238 appendix B, SHA-1, the last six of eight digits.
RFC_VECTORS = [
    (59, "287082"),
    (1_111_111_109, "081804"),
    (1_111_111_111, "050471"),
    (1_234_567_890, "005924"),
    (2_000_000_000, "279037"),
    (20_000_000_000, "353130"),
]
WORDS = [f"word{number}" for number in range(7776)]
PINNED = ("word3689", "word5146", "word352", "word4452")
PIN = compute_sha256_fingerprint(authority().root)


@pytest.mark.parametrize(("now", "code"), RFC_VECTORS)
def test_totp_matches_rfc_6238_vectors(now: int, code: str) -> None:
    assert find_matching_time_step(TOTP_SECRET, code, now, 0) == now // 30


def test_matching_step_returns_step_of_code_within_drift_window() -> None:
    step = 1_111_111_111 // 30
    for drift in (-1, 0, 1):
        assert find_matching_time_step(TOTP_SECRET, "050471", (step + drift) * 30, 1) == step
    for drift in (-2, 2):
        assert find_matching_time_step(TOTP_SECRET, "050471", (step + drift) * 30, 1) is None


@pytest.mark.parametrize("code", ["", "05047", "0504711", "05047a", "٠٥٠٤٧١", " 50471", "-50471"])
def test_totp_code_must_be_six_ascii_digits(code: str) -> None:
    assert find_matching_time_step(TOTP_SECRET, code, 1_111_111_111, 1) is None


def test_matching_step_handles_unix_time_zero() -> None:
    assert find_matching_time_step(TOTP_SECRET, "000000", 0, 3) is None


def test_provisioning_uri_follows_otpauth_format() -> None:
    address = urlparse(build_otpauth_uri(TOTP_SECRET, "home"))
    assert (address.scheme, address.netloc, address.path) == ("otpauth", "totp", "/certmesh:home")
    query = parse_qs(address.query)
    assert query == {
        "digits": ["6"],
        "secret": ["GEZDGNBVGY3TQOJQGEZDGNBVGY3TQOJQ"],
        "algorithm": ["SHA1"],
        "issuer": ["certmesh"],
        "period": ["30"],
    }


def test_totp_key_is_formatted_in_groups_of_four() -> None:
    assert format_totp_key(TOTP_SECRET) == "GEZD GNBV GY3T QOJQ GEZD GNBV GY3T QOJQ"


def test_verification_words_are_deterministic() -> None:
    parsed = parse_csr(make_csr_der())
    nonce = "00112233445566778899aabbccddeeff"
    joiner = derive_verification_words(parse_csr(make_csr_der()).spki, PIN, nonce, WORDS)
    assert derive_verification_words(parsed.spki, PIN, nonce, WORDS) == joiner
    assert len(joiner) == 4


def test_verification_words_match_known_vector() -> None:
    assert derive_verification_words(b"spki", "ab" * 32, "cd" * 16, WORDS) == PINNED


def test_verification_words_depend_on_the_key_the_root_fingerprint_and_the_nonce() -> None:
    first = derive_verification_words(b"spki", PIN, "00" * 16, WORDS)
    assert derive_verification_words(b"spkj", PIN, "00" * 16, WORDS) != first
    assert derive_verification_words(b"spki", "00" * 32, "00" * 16, WORDS) != first
    assert derive_verification_words(b"spki", PIN, "01" * 16, WORDS) != first


@pytest.mark.parametrize("nonce", ["0", "zz", "é"])
def test_non_hex_nonce_raises_malformed_message_error(nonce: str) -> None:
    with pytest.raises(MalformedMessageError):
        derive_verification_words(b"spki", PIN, nonce, WORDS)


@given(st.binary(max_size=64), st.binary(max_size=32), st.integers(1, 200))
def test_verification_words_come_from_list_of_any_length(
    spki: bytes, nonce: bytes, length: int
) -> None:
    words = WORDS[:length]
    assert set(derive_verification_words(spki, PIN, nonce.hex(), words)) <= set(words)
