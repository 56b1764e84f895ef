"""Check that a CRL distribution point serves this mesh's CRL."""

from urllib.parse import urlsplit

from broker.cli.context import CLIContext
from broker.common.sentences import Command
from broker.wire.authority.policy import normalize_crl_url
from broker.wire.hosts.enrollment import CRLS_BYTES_MAX, CACertificatesAndCRLsReply
from broker.wire.monitoring.problems import ProblemCode

FETCH_TIMEOUT_S = 5


def confirm_crl_url_works(ctx: CLIContext, crl_url: str) -> None:
    """Download the CRL once. If that fails, ask whether to use the URL anyway.

    Raises:
        PolicyRefusedError: The URL is malformed.
    """
    crl_url = normalize_crl_url(crl_url)
    trust = ctx.create_api_client().get("/v1/ca/trust", CACertificatesAndCRLsReply)
    problem = find_crl_download_problem(crl_url, trust.issuing)
    if not problem:
        return
    ctx.screen.warn(
        ProblemCode.CRL_URL_UNUSABLE,
        t"{problem}; clients that check revocation would reject new certificates. To serve the "
        t"CRL from this node: {Command('certmesh trust page --enable')}",
    )
    ctx.confirm("Put this URL into certificates anyway?")


def find_crl_download_problem(crl_url: str, issuing: bytes, address: str = "") -> str:
    """Download the intermediate's CRL as a client would, and describe any failure.

    Args:
        crl_url: The policy's `crl_url`.
        issuing: The intermediate certificate in DER.
        address: Connect to this address instead of resolving the URL's host.
    """
    import http.client  # noqa: PLC0415 (slow imports that few commands need)

    from cryptography import x509  # noqa: PLC0415

    from broker.common.certfiles.ca_certificate import build_crl_url_for_issuer  # noqa: PLC0415
    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415

    issuer = x509.load_der_x509_certificate(issuing)
    key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    location = build_crl_url_for_issuer(crl_url, key_id)
    url = urlsplit(location)
    connection = http.client.HTTPConnection(
        address or url.hostname or "", url.port or http.client.HTTP_PORT, timeout=FETCH_TIMEOUT_S
    )
    try:
        connection.request("GET", url.path, headers={"Host": url.netloc})
        response = connection.getresponse()
        status = response.status
        body = response.read(CRLS_BYTES_MAX)
    except (OSError, http.client.HTTPException) as error:
        return f"cannot download {location}: {getattr(error, 'strerror', None) or error}"
    finally:
        connection.close()
    if status != http.client.OK:
        return f"cannot download {location}: HTTP status {status}"
    try:
        is_ours = x509.load_der_x509_crl(body).is_signature_valid(issuer.public_key())  # type: ignore[arg-type]  # a mesh CA has an EC key
    except PARSE_ERRORS:
        is_ours = False
    return "" if is_ours else f"{location} is not this CA's CRL in DER format"
