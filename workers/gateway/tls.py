"""Build the TLS contexts of the enrollment and mesh listeners.

A context is never modified once built. Loading a mismatched certificate and key into a live context
would break every later handshake, so a reload builds a new context and swaps it in only on success.
"""

import ssl

import msgspec

from workers.shared.httpserver import tls


class TLSContexts(msgspec.Struct, frozen=True):
    """The TLS contexts of both listeners, built from the same certificate and key."""

    enroll: ssl.SSLContext
    mesh: ssl.SSLContext


def build_tls_contexts(material: tls.TLSMaterial) -> TLSContexts:
    """Build a new TLS context for each listener.

    Raises:
        UnavailableError: A file is missing or damaged, or the key does not match the certificate.
    """
    with tls.translate_certificate_load_errors(material):
        return TLSContexts(
            tls.build_server_tls_context(material), build_mutual_tls_context(material)
        )


def build_mutual_tls_context(material: tls.TLSMaterial) -> ssl.SSLContext:
    """Return a server context that requires a client certificate under the pinned root."""
    context = tls.build_server_tls_context(material)
    context.load_verify_locations(cadata=material.root_pem)
    context.verify_mode = ssl.CERT_REQUIRED
    return context
