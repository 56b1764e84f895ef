"""Default events of a `[[hook]]` that has no `event` key."""

import pytest

from broker.common.errors import SettingsError
from broker.common.settings.loading import parse_settings

CERTIFICATE_EVENTS = ("issued", "renewed")


@pytest.mark.parametrize(
    "command",
    [
        ["/usr/bin/systemctl", "reload", "nginx"],
        ["nginx", "-s", "reload"],
        ["systemctl", "kill", "--signal=HUP", "app"],
        ["pkill", "-HUP", "app"],
        ["sh", "-c", "systemctl reload-or-restart nginx"],
    ],
)
def test_reload_command_also_defaults_to_ca_and_crl_events(command: list[str]) -> None:
    """Older settings files list no events, and revocations must still reach their services."""
    (hook,) = parse_settings({"hook": [{"name": "a", "command": command}]}, "file").hook
    assert hook.event == (*CERTIFICATE_EVENTS, "ca_changed", "crl_changed")


@pytest.mark.parametrize("command", [["systemctl", "restart", "postfix"], ["/opt/deploy"], []])
def test_other_commands_default_to_certificate_events_only(command: list[str]) -> None:
    """A hook command that is not a reload may restart the service and drop its connections."""
    (hook,) = parse_settings({"hook": [{"name": "a", "command": command}]}, "file").hook
    assert hook.event == CERTIFICATE_EVENTS


@pytest.mark.parametrize("event", [[], ["renewed"], ["issued", "renewed"]])
def test_explicit_events_override_defaults(event: list[str]) -> None:
    entry = {"name": "a", "command": ["nginx", "-s", "reload"], "event": event}
    (hook,) = parse_settings({"hook": [entry]}, "file").hook
    assert hook.event == tuple(event)


@pytest.mark.parametrize("hooks", ["x", [3], [{"name": "a", "command": "nginx -s reload"}], {}])
def test_malformed_hook_is_rejected(hooks: object) -> None:
    with pytest.raises(SettingsError, match=r"file: .*hook"):
        parse_settings({"hook": hooks}, "file")
