"""Sends a request to an external web server, such as a chat service or an identity provider.

Invariants: the server's certificate is verified for the URL's host name against the configured CAs.
Plain HTTP is allowed only to loopback. Proxy and CA settings in the environment are ignored.
Redirects are not followed. The response size is bounded.
"""

import contextlib
import logging
import ssl
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import requests
from requests.adapters import HTTPAdapter

from broker.errors import FileRejectedError, MalformedMessageError, NoMeshError
from broker.runtime.paths import Paths
from broker.settings.validation import is_loopback
from workers.shared.membership import load_membership
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.shared.peers.transport import open_https_session, reject_compressed_response

CONNECT_S_MAX = 5.0
CHUNK_BYTES = 8192
ANSWER_BYTES_MAX = 65_536


class ExternalResponse(msgspec.Struct, frozen=True):
    """An HTTP response. Header names are lowercase."""

    status: int
    body: bytes
    headers: Mapping[str, str]


def build_tls_context(ca_file: Path | bytes | None) -> ssl.SSLContext:
    """Return a TLS client context that trusts `ca_file`, or the system store if it is None.

    The file may be given by its PEM content.

    Raises:
        OSError: The file is unreadable or contains no certificate.
    """
    try:
        if isinstance(ca_file, bytes):
            context = ssl.create_default_context(cadata=ca_file.decode("ascii", "ignore") or "\n")
        else:
            context = ssl.create_default_context(cafile=str(ca_file) if ca_file else None)
    except ssl.SSLError:
        if not isinstance(ca_file, Path):
            raise
        context = ssl.create_default_context(cadata=_convert_to_pem(ca_file))
    # Many external servers still support only TLS 1.2.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def build_default_trust_tls_context(
    paths: Paths, ca_file: Path | bytes | None = None
) -> ssl.SSLContext:
    """Return a context that trusts the system store, the mesh's current roots and `ca_file`.

    The roots change in a rollover, so build a context for each request. Raises like
    `build_tls_context`.
    """
    context = build_tls_context(ca_file)
    if ca_file is not None:
        context.load_default_certs()
    # A damaged data directory must not keep the alert about it from a public server.
    with contextlib.suppress(NoMeshError, OSError):
        if membership := load_membership(paths):
            roots = (membership.root_pem, *membership.other_roots)
            context.load_verify_locations(cadata="\n".join(roots))
    return context


def _convert_to_pem(file: Path) -> str:
    """Convert a certificate file in a format that OpenSSL cannot load to PEM."""
    from broker.certfiles.loader import FILE_BYTES_MAX, load_pki_file  # noqa: PLC0415 (rarely needed)

    with file.open("rb") as source:
        content = source.read(FILE_BYTES_MAX + 1)
    try:
        return "".join(map(ssl.DER_cert_to_PEM_cert, load_pki_file(content, file.name).chain()))
    except FileRejectedError as error:
        raise OSError(error.detail) from None


class _AbortableHTTPAdapter(HTTPAdapter):
    """A plain HTTP adapter whose connections can be aborted."""

    def __init__(self, sockets: OpenSockets) -> None:
        super().__init__(max_retries=0)
        self.poolmanager.pool_classes_by_scheme = {"http": sockets.make_abortable_http_pool_class()}


def open_session(
    context: ssl.SSLContext, url: str, sockets: OpenSockets, *, allow_http: bool = False
) -> requests.Session:
    """Return a session for this URL only, with its connections registered in `sockets`.

    Raises:
        ValueError: The URL uses plain HTTP to a host other than loopback, without `allow_http`.
    """
    parts = urlsplit(url)
    session = open_https_session(context, parts.hostname, sockets)
    if parts.scheme == "http":
        if not allow_http and not is_loopback(parts.hostname or ""):
            raise ValueError("plain HTTP is allowed only to loopback addresses")
        session.mount("http://", _AbortableHTTPAdapter(sockets))
    return session


def post_to_external_server(
    session: requests.Session, url: str, body: bytes, headers: Mapping[str, str], timeout_s: float
) -> ExternalResponse:
    """Post `body` with a session from `open_session`, and return the response.

    `headers` must include `Content-Type`. `timeout_s` applies to connecting and to each read.

    Raises:
        requests.RequestException: The server is unreachable or the request timed out.
        MalformedMessageError: The response is too large or is compressed.
    """
    return _send(session, "POST", url, body, headers, timeout_s)


def get_from_external_server(
    session: requests.Session, url: str, timeout_s: float
) -> ExternalResponse:
    """Like `post_to_external_server`, but with GET."""
    return _send(session, "GET", url, None, {}, timeout_s)


def _send(
    session: requests.Session,
    method: str,
    url: str,
    body: bytes | None,
    headers: Mapping[str, str],
    timeout_s: float,
) -> ExternalResponse:
    # Its warning about a malformed response header quotes the URL, whose path may be a secret.
    logging.getLogger("urllib3.connection").setLevel(logging.ERROR)
    request_headers = {"Accept-Encoding": "identity", "User-Agent": "certmesh", **headers}
    with session.request(
        method,
        url,
        data=body,
        headers=request_headers,
        timeout=(min(timeout_s, CONNECT_S_MAX), timeout_s),
        allow_redirects=False,
        stream=True,
    ) as response:
        reject_compressed_response(response)
        content = bytearray()
        for chunk in response.iter_content(CHUNK_BYTES):
            content += chunk
            if len(content) > ANSWER_BYTES_MAX:
                raise MalformedMessageError(f"the response is larger than {ANSWER_BYTES_MAX} bytes")
        response_headers = {name.lower(): value for name, value in response.headers.items()}
        return ExternalResponse(response.status_code, bytes(content), response_headers)
