"""The ACME client configuration on the dashboard's issue page."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import MakeMesh
from workers.console.site.issue import IssueForm, _create_acme_credentials
from workers.shared.httpserver.routes import Caller


@pytest.mark.parametrize("below", [(), ("apps.home.internal",)])
def test_client_answers_challenges_only_if_it_was_granted_a_domain(
    make_mesh: MakeMesh, below: tuple[str, ...]
) -> None:
    atlas, broker = make_mesh()["atlas"], AsyncMock()
    broker.ask.side_effect = lambda request, kind: atlas.ask(Service.CONSOLE, request, kind)
    form = IssueForm("acme", "proxy", ("proxy.home.internal",), below=below, client="acme.sh")
    page = asyncio.run(_create_acme_credentials(broker, form, Caller(source="", operator="ann")))
    assert ("--standalone" in page["config"]) == bool(below)
