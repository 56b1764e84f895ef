"""Parsing `renewal.probe`, the TLS endpoints that are checked for the renewed certificate."""

import pytest

from broker.errors import SettingsError
from broker.runtime.probe_target import TLSProbeTarget, parse_tls_probe_target
from broker.runtime.settings import parse_settings


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("tcp://127.0.0.1:443", TLSProbeTarget("tcp", "127.0.0.1", 443)),
        ("tcp://nas.home.arpa:8443", TLSProbeTarget("tcp", "nas.home.arpa", 8443)),
        ("tcp://[::1]:443", TLSProbeTarget("tcp", "::1", 443)),
        ("postgresql://127.0.0.1:5432", TLSProbeTarget("postgresql", "127.0.0.1", 5432)),
    ],
)
def test_parse_target_returns_scheme_host_and_port(text: str, target: TLSProbeTarget) -> None:
    assert parse_tls_probe_target(text) == target


@pytest.mark.parametrize(
    "text",
    ["127.0.0.1:443", "https://nas:443", "tcp://nas", "tcp://nas:0", "tcp://nas:70000",
     "tcp://nas:443/x", "tcp://::1:443", "tcp://nas:44 3", "tcp://nas:443\n", ""],
)  # fmt: skip
def test_settings_reject_invalid_probe_target(text: str) -> None:
    """An unnoticed typo in a probe target would cause every renewal to be rolled back."""
    with pytest.raises(SettingsError, match="probe"):
        parse_settings({"renewal": {"probe": [text]}}, "certmesh.toml")
