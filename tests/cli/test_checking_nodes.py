"""Which proxies a revoking command counts as enforcing."""

from unittest.mock import Mock

from broker.cli.commands.checking_nodes import CheckReach, wait_for_new_crl
from broker.wire.renewal import CRL_REISSUE_BITS
from broker.wire.revocation_checks import CheckingNode, CheckingNodesView


def test_proxy_that_bypasses_the_check_is_not_enforcing():
    number = 1 << CRL_REISSUE_BITS
    nodes = (
        CheckingNode("web", number, online=True, verified=True),
        CheckingNode("nas", number, online=True, bypassed=True),
    )
    ctx = Mock()
    ctx.create_api_client().call.return_value = CheckingNodesView(number, nodes)
    reach, _ = wait_for_new_crl(ctx, 1_000)
    assert reach == CheckReach(enforcing=("web",), bypassed=("nas",))
