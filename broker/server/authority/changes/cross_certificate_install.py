"""Install a certificate in which an external root cross-signs this mesh's root.

Services send it in their chain (see `rules.pki.external_root`). No node in the mesh trusts the
external root.
"""

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.errors import FileRejectedError
from broker.server.authority.changes.external_path_check import require_external_chain_usable
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.signing.unlock import build_ca_info_view, get_stored_ca_or_raise
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.rules.pki.external_root import validate_cross_certificate
from broker.wire.authority.ca import CAInfoView, InstallCrossCertificate
from broker.wire.ids import Service
from broker.wire.journal.facts import RootCrossSigned

CROSS_BYTES_MAX = 32_768
"""Maximum size of the cross-signed chain, which services send in every handshake.

About 1 KB is typical.
"""


@handler(by=Service.CONSOLE, decision=True)
def install_cross_certificate(
    authority: AuthorityState, batch: Batch, caller: Caller, request: InstallCrossCertificate
) -> CAInfoView:
    """Validate and record a cross-signed certificate, which members then add to their chains.

    Raises:
        FileRejectedError: Clients would reject it. The error explains what the signer must change.
    """
    mesh = authority.node.require_active_primary_role()
    authority.node.require_no_other_primary_possible(caller.now_ms)
    vault = get_stored_ca_or_raise(authority)
    external = authority.ledger.get_external_root(mesh.pin)
    known = (*request.known, *(split_concatenated_der(external.root) if external else ()))
    cross, root = validate_cross_certificate(
        request.signed, known, (vault.root, vault.issuing), caller.now
    )
    if len(cross) > CROSS_BYTES_MAX:
        raise FileRejectedError(
            f"the certificate chain is {len(cross)} bytes, too large to send in every TLS "
            "handshake",
            hint="include only the certificates on the path from the signed certificate "
            "to the root",
        )
    issuer = authority.get_unlocked_issuer_or_raise()
    require_external_chain_usable(
        issuer, mesh.policy, (cross, root), caller.now, authority.paths.data
    )
    if external is None or external.cross != cross:
        batch.append(RootCrossSigned(mesh.pin, root, cross), request.operator)
    return build_ca_info_view(authority)
