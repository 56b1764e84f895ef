"""Issue already revoked test certificates that reveal which CRL a service has loaded.

A host presents two of them to each of its services. The first is revoked starting with the newest
CRL; the second is revoked by every CRL. A service that accepts the first but rejects the second has
loaded an older CRL; one that accepts both checks no CRL. The host generates the key. The
certificates give a member no extra access, because only a service with an older CRL accepts them.
To keep that true when the member itself is revoked, they expire within a minute, and during that
minute each new CRL also lists the test serials of the CRLs it replaced. They are not recorded in
the journal, because the CA records certificates only to be able to revoke them.
"""

from broker.common.errors import NotFoundError, ThrottledError
from broker.common.sentences import Command
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.signing import crl, issue
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.engine.peers.peer_auth import authorize_member
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.crl import is_serial_listed_in_crl
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.profile import LeafProfile
from broker.wire.hosts.renewal import CRLTestCertificatesReply, IssueCRLTestCertificates
from broker.wire.ids import Service

TEST_CERT_QUOTA = RateQuota(20, 3_000)
"""Rate limit per member. `certmesh doctor` sends one request, and each costs two signatures."""


@handler(by=Service.GATEWAY)
def issue_revoked_test_certificates(
    authority: AuthorityState, batch: Batch, caller: Caller, request: IssueCRLTestCertificates
) -> CRLTestCertificatesReply:
    """Issue the caller two test certificates that the newest CRL already revokes.

    Raises:
        NotFoundError: The CA serves no CRL.
        ThrottledError: The caller exceeded the rate limit.
    """
    mesh, issuer = authority.require_ability_to_sign()
    member = authorize_member(authority.node, batch, caller, request.peer)
    if not authority.core.write_limiter.try_acquire(
        ("listed", member.member_id), caller.now_ms, TEST_CERT_QUOTA
    ):
        raise ThrottledError(
            "too many requests for CRL test certificates", retry_after_ms=TEST_CERT_QUOTA.every_ms
        )
    issue.check_clock_accurate_enough_to_sign(authority, caller, issuer)
    csr = parse_csr(request.csr)
    subject = issue.build_member_certificate_subject(member)
    issue.check_csr_names_allowed_for_subject(mesh, csr, subject)
    crls = crl.get_or_sign_crls(authority, batch, caller.now)
    if crls is None or not crls.crl:
        raise NotFoundError(
            "this CA does not serve a CRL", hint=Command("certmesh status", on="the CA")
        )
    pin = compute_sha256_fingerprint(issuer.root_der)
    first = crl.strip_reissue(crls.number)
    if not is_serial_listed_in_crl(crls.crl, crl.derive_serial_of_crl_test_cert(pin, first)):
        first = crls.number  # an earlier release signed this CRL
    newest, always = (
        issuer.sign_member_certificate(
            csr,
            LeafProfile(
                serial=crl.derive_serial_of_crl_test_cert(pin, number),
                host=subject.host,
                sans=subject.sans,
                not_before=caller.now - BACKDATE_S,
                not_after=UnixSeconds(min(caller.now + crl.TEST_CERT_LIFETIME_S, issuer.not_after)),
                mesh_id=mesh.mesh_id,
                member_id=subject.member_id,
                wildcards=mesh.policy.wildcards,
                crl_url=mesh.policy.crl_url,
            ),
        )
        for number in (first, 0)
    )
    return CRLTestCertificatesReply(crls.number, newest, always, issuer.issuing_der)
