"""`cert add` on a key holder grants its own names."""

from broker.cli.api import service_grants
from broker.cli.context import CLIContext
from broker.common.deploy.service import ServiceDescription


def test_adding_a_name_leaves_no_refusal_in_the_audit_log(real_broker, certmesh):
    api = CLIContext(home_option=str(real_broker.paths.home)).create_api_client()
    names = ("a.home.arpa", "b.home.arpa")
    for wanted in (names[:1], names):
        config = ServiceDescription("wiki")
        assert service_grants.try_grant(api, config, wanted, "atlas", share=False)
    assert service_grants.find(api, "wiki", "atlas").names == names
    log = certmesh("audit", "show", "--json").out
    assert "guest.changed" in log
    assert "action.refused" not in log
