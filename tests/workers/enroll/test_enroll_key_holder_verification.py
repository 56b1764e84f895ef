"""Tests for verifying the signed list of CA key holders using only the pinned root."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import BundleRejectedError
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import SignedTrustBundle
from tests.support.workers.small_ca import SmallCA
from tests.workers.enroll.enrollment_harness import make_unreachable_endpoint
from workers.enroll.key_holders import verify_trust_bundle


def test_verify_bundle_rejects_bundles_not_validly_signed_by_the_pinned_ca() -> None:
    ca, evil = SmallCA(), SmallCA("evil")
    endpoint, now = make_unreachable_endpoint("atlas"), wall_clock_s()
    right = ca.bundle(endpoint)
    assert verify_trust_bundle(right, ca.root, now).key_holders[0].endpoint == endpoint
    signed = decode_untagged_struct(right, SignedTrustBundle)
    foreign = decode_untagged_struct(evil.bundle(endpoint, pin=ca.pin), SignedTrustBundle)
    leaf = x509.load_pem_x509_certificate(ca.issue_server_chain_and_key("atlas")[0]).public_bytes(
        Encoding.DER
    )
    wrong = {
        "not a valid message": b"garbage",
        "not signed by the pinned root": encode_untagged_struct(foreign),
        "signature": encode_untagged_struct(replace(signed, signature=foreign.signature)),
        "different root": ca.bundle(endpoint, pin=evil.pin),
        "not a CA certificate": encode_untagged_struct(replace(signed, issuing=leaf)),
        "expired": right,
    }
    for why, raw in wrong.items():
        at = now + 2 * 365 * 86_400 if why == "expired" else now
        with pytest.raises(BundleRejectedError, match=why):
            verify_trust_bundle(raw, ca.root, at)
