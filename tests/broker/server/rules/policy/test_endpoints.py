"""Endpoint validation, and grouping of client addresses for lockouts."""

import pytest

from broker.common.errors import NameNotAllowedError
from broker.server.engine.core.logic.lockout import get_source_lockout_key
from broker.server.rules.policy.rules import ADDRESSES_MAX, validate_endpoint


@pytest.mark.parametrize("address", ["\x1b[31m", "a/b", "", "nas\n", "10.0.0.1:22", "-rf"])
def test_invalid_endpoint_address_is_rejected(address: str) -> None:
    with pytest.raises(NameNotAllowedError):
        validate_endpoint([address], 7643)


def test_valid_endpoint_addresses_are_accepted_and_truncated_to_limit() -> None:
    assert validate_endpoint(["10.0.0.7", "fd00::1", "nas.local"], 0, 7643) == (
        "10.0.0.7",
        "fd00::1",
        "nas.local",
    )
    many = [f"10.0.0.{number}" for number in range(20)]
    assert validate_endpoint(many, 7643) == tuple(many[:ADDRESSES_MAX])


@pytest.mark.parametrize("port", [-1, 65_536])
def test_out_of_range_port_is_rejected(port: int) -> None:
    with pytest.raises(NameNotAllowedError):
        validate_endpoint([], port)


def test_source_key_groups_ipv6_addresses_by_prefix() -> None:
    """Grouping by prefix stops an attacker from evading lockouts by changing IPv6 addresses."""
    assert get_source_lockout_key("fd00::1") == get_source_lockout_key("fd00::ffff:1")
    assert get_source_lockout_key("fd00::1") != get_source_lockout_key("fd00:0:0:1::1")
    assert (
        get_source_lockout_key("::ffff:10.0.0.7")
        == get_source_lockout_key("10.0.0.7")
        == "10.0.0.7"
    )
    assert get_source_lockout_key("not an address") == "not an address"
