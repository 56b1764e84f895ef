"""Parsing `renewal.probe`, the TLS endpoints that are checked for the renewed certificate."""

import re

import pytest

from broker.common.errors import SettingsError
from broker.common.settings.loading import parse_settings
from broker.common.settings.probe_target import (
    TLSProbeTarget,
    normalize_probe_target,
    parse_tls_probe_target,
)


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


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("8883", "tcp://127.0.0.1:8883"),
        ("nas.lan:8443", "tcp://nas.lan:8443"),
        ("nas.lan", "tcp://nas.lan:443"),
        ("10.0.0.5", "tcp://10.0.0.5:443"),
        ("https://NAS.lan/", "tcp://nas.lan:443"),
        ("TCP://[FD00:0::1]:0443", "tcp://[fd00::1]:443"),
        ("smtp://mail.lan", "smtp://mail.lan:25"),
        ("smtp://:587", "smtp://127.0.0.1:587"),
        ("smtp://587", "smtp://127.0.0.1:587"),
        ("imaps://mail.lan", "tcp://mail.lan:993"),
        ("ldap://[::1]", "ldap://[::1]:389"),
        ("postgres://db.lan", "postgresql://db.lan:5432"),
    ],
)
def test_every_form_is_normalized_to_one_that_settings_accept(text: str, canonical: str) -> None:
    assert normalize_probe_target(text) == canonical
    assert parse_tls_probe_target(canonical).url == canonical


@pytest.mark.parametrize(
    "text",
    ["", "0", "70000", "443443", "a$(b):1", "1.2.3:1", "a..b", "a:", "::1", "http://a", "smtp://",
     "https://a/path", "user@a:1", "\u0664\u0664\u0663"],
)  # fmt: skip
def test_invalid_target_is_rejected_with_its_text(text: str) -> None:
    with pytest.raises(ValueError, match=re.escape(repr(text))):
        normalize_probe_target(text)


def test_only_a_service_may_have_a_mysql_target() -> None:
    assert normalize_probe_target("mysql://db", is_service=True) == "mysql://db:3306"
    with pytest.raises(ValueError, match="cert add"):
        normalize_probe_target("mysql://db")
