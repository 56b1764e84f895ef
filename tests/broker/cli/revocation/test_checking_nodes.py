"""Which proxies a revoking command counts as enforcing."""

from broker.common.display import revocation_report
from broker.wire.hosts.renewal import CRL_REISSUE_BITS
from broker.wire.revocation.checks import CheckingNode, CheckingNodesView
from broker.wire.revocation.enforcement import CheckReach


def test_proxy_that_bypasses_the_check_is_not_enforcing():
    number = 1 << CRL_REISSUE_BITS
    nodes = (
        CheckingNode("web", number, online=True, verified=True),
        CheckingNode("nas", number, online=True, bypassed=True),
    )
    reach = revocation_report.build(None, CheckingNodesView(number, nodes), None).checks
    assert reach == CheckReach(enforcing=("web",), bypassed=("nas",))
