"""The SSH page: the certificates of hosts and users, and whether each host enforces revocations."""

from broker.common.display.ssh_certificates import omit_replaced_revocations
from broker.wire.people.ssh import ListSSHCertificates, SSHCertificatesView
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, IntQueryParameter


async def _build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    page = ListSSHCertificates(request.get_int_query_parameter("after", default=0))
    view = await broker.ask(page, SSHCertificatesView)
    entries = omit_replaced_revocations(view.certificates)
    entries.sort(key=lambda entry: (entry.state == "revoked", entry.label))
    return {
        "hosts": [entry for entry in entries if entry.usage == "host"],
        "users": [entry for entry in entries if entry.usage == "user"],
        "is_paged": bool(page.after or view.next_after),
        "next_after": view.next_after,
    }


SSH = DashboardPageSpec(
    path="/ssh",
    title="SSH",
    template="ssh.html",
    compose=_build_page_context,
    feature="ssh",
    query=(IntQueryParameter(name="after", summary="Cursor from the previous page."),),
)
