"""Commands for people name their host and work there. A webhook gets them unchanged."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.common.display.hints import Shell
from tests.support.workers.notify_helpers import NOTICE, make_notify_settings
from workers.notify import commands, targets


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("certmesh status", "on ca: sudo certmesh --home /ca status"),
        ("certmesh status, on ca", "on ca: sudo certmesh --home /ca status"),
        ("on ca: certmesh status", "on ca: sudo certmesh --home /ca status"),
        (
            "certmesh status; then certmesh doctor, on nas",
            "on ca: sudo certmesh --home /ca status; then on nas: sudo certmesh doctor",
        ),
        ("upgrade certmesh there", "upgrade certmesh there"),
    ],
)
def test_command_names_its_host(hint, expected):
    notice = replace(NOTICE, node="ca", hint=hint)
    assert commands.adapt(notice, Shell("sudo ", "--home /ca ")).hint == expected


@pytest.mark.parametrize("kind", ["ntfy", "webhook"])
def test_only_a_webhook_gets_plain_commands(paths, monkeypatch, kind):
    inner, notice = Mock(), replace(NOTICE, hint="certmesh status")
    monkeypatch.setattr(targets, "HTTPSender", lambda *_: inner)
    settings = make_notify_settings(**{kind: "https://127.0.0.1/ops"})
    targets.build_senders(settings, paths)[kind].deliver(notice, Mock())
    assert (inner.deliver.call_args.args[0] == notice) == (kind == "webhook")
