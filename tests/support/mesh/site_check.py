"""A node's check without its listener, which reloads only when the broker reports a change."""

import base64

from broker.common.clock import wall_clock_s
from broker.common.sealed_lists import HostLists
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from broker.wire.revocation.checks import CheckState, GetCheckState
from broker.wire.revocation.site_lists import GetSiteLists, SiteListsReply
from tests.support.mesh import rollover_steps
from tests.support.mesh.in_process_broker import make_csr
from workers.gateway.check import admission


def sign(node, label, person="", operator="ann", **options):
    """Return a new certificate of a client device."""
    request = IssueGuestCertificate(
        label, make_csr(label), use="client", person=person, operator=operator, **options
    )
    return node.ask(Service.CONSOLE, request, GuestCertificateIssued).issued.leaf


class SiteCheck:
    def __init__(self, node):
        self._node = node
        self._version = ""
        self._checker = None

    def judge(self, leaf, service=""):
        """Return the `Remote-User`, or the verdict in parentheses."""
        node = self._node
        state = node.ask(Service.GATEWAY, GetCheckState(self._version), CheckState)
        if state.version != self._version:
            self._version = state.version
            crl = rollover_steps.fetch_served_trust_material(node).crl
            sites = node.ask(Service.GATEWAY, GetSiteLists(), SiteListsReply)
            lists = HostLists(sites.lists, sites.member_id)
            self._checker = admission.CertificateChecker(
                state.issuers, crl, state.serials, state.holders, lists
            )
        site = admission.parse_path("/check/caddy" + (f"/site:{service}" if service else ""))
        try:
            return self._checker.admit(site, [base64.b64encode(leaf).decode()], wall_clock_s())
        except admission.RefusedError as error:
            return f"({error.verdict})"
