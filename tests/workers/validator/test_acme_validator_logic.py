"""Unit tests for the addresses and redirects that the ACME validator may connect to."""

import pytest

from workers.validator.address_rules import (
    OUTSIDE_NETWORKS,
    REDIRECTS_MAX,
    ChallengeError,
    RedirectHop,
    filter_allowed_addresses,
    get_address_rejection_reason,
    resolve_allowed_redirect,
)

PRIVATE_NETWORKS = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
ALL_NETWORKS = ("0.0.0.0/0", "::/0")
PATH = "/.well-known/acme-challenge/token"


@pytest.mark.parametrize("networks", [PRIVATE_NETWORKS, ALL_NETWORKS], ids=["home", "everywhere"])
@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("192.168.1.20", ""),
        ("10.0.0.5", ""),
        ("fd00:78::2", ""),
        ("::ffff:192.168.1.20", ""),
        ("127.0.0.1", "loopback"),
        ("127.0.1.1", "loopback"),
        ("::1", "loopback"),
        ("::ffff:127.0.0.1", "loopback"),
        ("169.254.169.254", "link-local"),
        ("::ffff:169.254.169.254", "link-local"),
        ("fe80::1", "link-local"),
        ("fe80::1%eth0", "link-local"),
        ("fd00:ec2::254", "cloud metadata"),
        ("fd20:ce::254", "cloud metadata"),
        ("100.100.100.200", "cloud metadata"),
        ("224.0.0.251", "multicast"),
        ("ff02::fb", "multicast"),
        ("0.0.0.0", "unspecified"),  # noqa: S104 (test data)
        ("::", "unspecified"),
        ("::ffff:0.0.0.0", "unspecified"),
        ("nas.home.arpa", "not an IP address"),
        ("", "not an IP address"),
    ],
)
def test_special_purpose_ip_addresses_are_rejected_under_any_policy(
    networks: tuple[str, ...], address: str, reason: str
) -> None:
    actual = get_address_rejection_reason(address, networks)
    assert (reason in actual) if reason else (actual == "")


@pytest.mark.parametrize("address", ["8.8.8.8", "2600:7:7::1", "192.0.2.1", "::ffff:8.8.8.8"])
def test_ip_addresses_outside_the_networks_in_the_policy_are_rejected(address: str) -> None:
    assert get_address_rejection_reason(address, PRIVATE_NETWORKS) == OUTSIDE_NETWORKS
    assert get_address_rejection_reason(address, ALL_NETWORKS) == ""


def test_disallowed_addresses_are_dropped_and_an_error_is_raised_if_none_remain() -> None:
    found = ["fe80::5", "::ffff:10.0.0.5", "127.0.0.1"]
    assert filter_allowed_addresses("nas.home.arpa", found, PRIVATE_NETWORKS) == ["10.0.0.5"]
    with pytest.raises(ChallengeError, match=r"127\.0\.1\.1 is a loopback address.*device names"):
        filter_allowed_addresses("nas.home.arpa", ["127.0.1.1"], PRIVATE_NETWORKS)
    with pytest.raises(ChallengeError, match="has no address") as found_none:
        filter_allowed_addresses("nas.home.arpa", [], PRIVATE_NETWORKS)
    assert not found_none.value.final


@pytest.mark.parametrize(
    ("host", "scheme", "location", "expected"),
    [
        ("nas.home.arpa", "http", f"https://nas.home.arpa{PATH}", "https"),
        ("nas.home.arpa", "http", f"https://NAS.home.arpa:443{PATH}", "https"),
        ("nas.home.arpa", "http", f"http://nas.home.arpa:80{PATH}", "http"),
        ("nas.home.arpa", "https", PATH, "https"),
        ("10.0.0.5", "http", f"https://10.0.0.5{PATH}", "https"),
        ("fd00::5", "http", f"https://[fd00::5]{PATH}", "https"),
        ("nas.home.arpa", "https", f"http://nas.home.arpa{PATH}", "back to http"),
        ("nas.home.arpa", "http", f"https://other.home.arpa{PATH}", "another host"),
        ("nas.home.arpa", "http", f"//169.254.169.254{PATH}", "another host"),
        ("nas.home.arpa", "http", f"https://nas.home.arpa@10.0.0.9{PATH}", "another host"),
        ("nas.home.arpa", "http", f"https://me@nas.home.arpa{PATH}", "another host"),
        ("nas.home.arpa", "http", f"https://nas.home.arpa:7643{PATH}", "another port"),
        ("nas.home.arpa", "http", f"http://nas.home.arpa:443{PATH}", "another port"),
        ("nas.home.arpa", "http", f"https://nas.home.arpa:x{PATH}", "invalid URL"),
        ("nas.home.arpa", "http", "https://nas.home.arpa/admin", "another path"),
        ("nas.home.arpa", "http", f"{PATH}?of=admin", "another path"),
        ("nas.home.arpa", "http", "", "http"),
        ("nas.home.arpa", "http", "file:///etc/passwd", "scheme other than"),
        ("nas.home.arpa", "http", "gopher://nas.home.arpa/1", "scheme other than"),
    ],
)
def test_redirect_is_followed_only_to_same_host_and_path_without_https_downgrade(
    host: str, scheme: str, location: str, expected: str
) -> None:
    hop = RedirectHop(scheme, host, PATH)
    if expected in {"http", "https"}:
        assert resolve_allowed_redirect(hop, location) == RedirectHop(expected, host, PATH, 1)
        return
    with pytest.raises(ChallengeError, match=expected) as refused:
        resolve_allowed_redirect(hop, location)
    assert refused.value.final


def test_exceeding_the_maximum_number_of_redirects_raises() -> None:
    hop = RedirectHop("https", "nas.home.arpa", PATH)
    for _ in range(REDIRECTS_MAX):
        hop = resolve_allowed_redirect(hop, PATH)
    with pytest.raises(ChallengeError, match="more than 3 times"):
        resolve_allowed_redirect(hop, PATH)
