"""A site that takes the place of one that the same run removes."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.sites import review
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.commands.cert.services.steps import clashes
from broker.cli.context import CLIContext
from broker.common.errors import ConflictError
from broker.common.proxy import site_records
from broker.common.proxy.configuration import Forwarder
from tests.support.services.fake_proxies import GUARDED, FakeHost, load_nginx


@pytest.fixture
def ctx(monkeypatch, tmp_path):
    """The host has the guarded site `wiki`."""
    ctx = CLIContext(home_option=str(tmp_path))
    (tmp_path / "wiki.conf").write_text("x")
    FakeHost(monkeypatch, tmp_path).record(home=str(ctx.home), file=str(tmp_path / "wiki.conf"))
    return ctx


def review_docs(ctx, ending, check="c:1"):
    current = load_nginx("")
    guard = SimpleNamespace(service="wiki")
    current.list_forwarders = lambda: [Forwarder("wiki.local", (GUARDED.backend,), guard)]
    new = replace(GUARDED, label="docs", names=("docs.local",), check=check)
    plan = Plan(current, new, new, None)
    review.require_closed(ctx, plan, SimpleNamespace(allowed=("anna",)), set(), ending)


def test_removed_site_is_no_way_around_its_successor(ctx):
    with pytest.raises(ConflictError, match="also passes"):
        review_docs(ctx, set())
    review_docs(ctx, {"wiki"})


def test_renaming_does_not_open_a_guarded_application(ctx):
    with pytest.raises(ConflictError, match="would open"):
        review_docs(ctx, {"wiki"}, check="")


@pytest.mark.parametrize("fields", [{"is_kept": True}, {"text": "before the edit"}])
def test_site_that_outlasts_its_service_is_still_a_way_around(ctx, fields):
    site_records.save(replace(site_records.read("wiki"), **fields))
    with pytest.raises(ConflictError, match="also passes"):
        review_docs(ctx, {"wiki"})


@pytest.mark.parametrize(("source", "ending"), [(None, "wiki --revoke"), ("a.pem", "remove wiki")])
def test_name_is_freed_by_a_command_that_fits_the_certificate(ctx, monkeypatch, source, ending):
    files = SimpleNamespace(read_config=lambda: SimpleNamespace(source=source))
    monkeypatch.setattr(ServiceFiles, "open", lambda *_: files)
    monkeypatch.setattr(CLIContext, "create_api_client", lambda _: None)
    with pytest.raises(ConflictError) as raised:
        clashes.require_names_free(ctx, "docs", GUARDED.names, {"wiki"})
    assert raised.value.hint.endswith(ending)
