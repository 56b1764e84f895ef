"""The sites that `cert add --reset-crl-test` accepts."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import MagicMock

import click
import pytest

from broker.cli.commands.cert.services import output
from broker.cli.commands.cert.services.changes import ServiceChange, require_known_sites
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import Site

KNOWN = ("443", "8443", "wiki.lan:443", "new.lan:443", "certmesh-probe.apps.lan:8443")
UNKNOWN = ("444", "wki.lan:443", "wiki.lan", "wiki.lan:444", "*.apps.lan:443", ":443", "")


def require(*sites):
    return ServiceDescription("web", probes=("tcp://127.0.0.1:443",), require_crl_test=sites)


@pytest.mark.parametrize("site", ["gone.lan:443", "443", ":443"])
def test_recorded_site_can_be_reset_after_its_probe_is_gone(site):
    config, change = ServiceDescription("web"), ServiceChange(reset_crl_test=(site,))
    require_known_sites(config, config, None, change, [Site("gone.lan", 443), Site("", 443)])


@pytest.mark.parametrize("site", KNOWN + UNKNOWN)
def test_only_a_probed_site_can_be_reset(site):
    previous = ServiceDescription("web", probes=("tcp://127.0.0.1:8443",))
    leaf = SimpleNamespace(names=("wiki.lan", "*.apps.lan"))
    change = ServiceChange(names=("new.lan",), reset_crl_test=(site,))
    refusal = pytest.raises(click.UsageError, match=r"choose from 443, .*wiki\.lan:443")
    with refusal if site in UNKNOWN else nullcontext():
        require_known_sites(require(), previous, leaf, change)


@pytest.mark.parametrize(
    ("required", "reset"), [("8443", ()), ("443", ("443",)), ("443", ("new.lan:443",))]
)
def test_required_site_must_be_probed_now_and_not_be_reset(required, reset):
    previous = ServiceDescription("web", probes=("tcp://127.0.0.1:8443",))
    change = ServiceChange(names=("new.lan",), reset_crl_test=reset)
    with pytest.raises(click.UsageError, match="--require-crl-test"):
        require_known_sites(require(required), previous, None, change)


def test_site_that_is_gone_can_be_reset_while_its_port_is_required():
    config = require("443")
    change = ServiceChange(names=("new.lan",), reset_crl_test=("gone.lan:443",))
    require_known_sites(config, config, None, change, [Site("gone.lan", 443)])
    leaf = SimpleNamespace(names=("gone.lan",))
    require_known_sites(config, config, leaf, change._replace(removed=("gone.lan",)))


def test_port_can_be_reset_apart_from_one_required_site():
    config = require("vault.lan:443")
    change = ServiceChange(names=("vault.lan", "www.lan"), reset_crl_test=("443",))
    require_known_sites(config, config, None, change)


@pytest.mark.parametrize(
    ("arguments", "is_edit", "notes"), [([], False, 1), (["--probe=none"], False, 0), ([], True, 0)]
)
def test_probe_is_advised_unless_it_was_declined(arguments, is_edit, notes):
    ctx, config = MagicMock(), ServiceDescription("web", unit="nginx")
    with click.Command("add", params=[click.Option(["--probe"])]).make_context("add", arguments):
        output.print_result(
            ctx,
            MagicMock(),
            config,
            MagicMock(),
            MagicMock(),
            ServiceChange(is_edit=is_edit),
            is_new=True,
            local_names=(),
        )
    assert ctx.screen.print_note.call_count == notes
