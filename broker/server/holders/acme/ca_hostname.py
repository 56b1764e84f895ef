"""Ensure that each node that serves ACME or the dashboard has the CA's shared hostname."""

from cryptography import x509

from broker.server.authority.signing.issue import KEY_HOLDERS, get_dns_name_shared_by_ca_nodes
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.state import NodeState
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.renewal_scheduling import local_retry
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service


def certificate_has_name(node: NodeState, name: str) -> bool | None:
    """Return whether this node's certificate has `name`, or None if it is not in the ledger."""
    serial = node.own_certificate.serial
    record = node.ledger.certificate(serial) if serial else None
    if record is None:
        return None
    extensions = x509.load_der_x509_certificate(record[1].certificate).extensions
    sans = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return name in sans.get_values_for_type(x509.DNSName)


def renew_own_cert_if_missing_ca_name(acme: ACMEState, batch: Batch) -> None:
    """Renew this node's certificate if it lacks the DNS name that all CA nodes share.

    That happens when the certificate was issued before the node received the CA key. The check runs
    once per broker process, because a primary running an older version never adds the name.
    """
    if (
        acme.ca_hostname_checked
        or not (acme.settings.listen.acme or acme.settings.listen.dashboard_https)
        or acme.node.role not in KEY_HOLDERS
    ):
        return
    if acme.node.get_mesh_row() is None:
        return  # new standby: the first journal rows have not arrived yet
    name = get_dns_name_shared_by_ca_nodes(acme.authority)
    has_name = certificate_has_name(acme.node, name)
    if has_name is None:
        return
    acme.ca_hostname_checked = True
    if name and not has_name:
        local_retry.request_renewal(acme.renewal, batch, acme.node.own_certificate.serial)
        batch.publish(WorkAvailable(Service.RENEWAL))
