"""Where the node seeks a site that its revocation check protects."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from broker.common.host import listeners
from workers.renewal.services import site_monitor

SITE = "tcp://photos.home.arpa:443"


@pytest.mark.parametrize(
    ("check", "published", "expected"),
    [
        ("127.0.0.1", "::", ("tcp://127.0.0.1:443", SITE)),
        ("172.17.0.1", "::", (SITE, "tcp://127.0.0.1:443")),
        ("172.17.0.1", "192.0.2.7", (SITE, "tcp://192.0.2.7:443")),
        ("192.0.2.7", "::", (SITE, "")),  # the proxy may be elsewhere, and this port another's
    ],
)
def test_site_of_a_local_proxy_needs_no_dns(settings, monkeypatch, check, published, expected):
    monkeypatch.setattr(site_monitor, "is_on_internal_bridge", "172.17.0.1".__eq__)
    monkeypatch.setattr(listeners, "list_addresses", lambda _: [ip_address(published)])
    settings = replace(settings, listen=replace(settings.listen, check=f"{check}:7649"))
    plan = site_monitor.plan_test(SITE, settings)
    assert (*plan.targets, plan.fallback) == expected
