"""Describe certificates, CSRs and CRLs for people."""

from cryptography import x509

from broker.certfiles.x509_fields import PARSE_ERRORS


def get_common_name(name: x509.Name) -> str:
    """Return the common name, or the whole name if it has none."""
    common = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(common[0].value) if common else name.rfc4514_string()


def list_permitted_names(certificate: x509.Certificate) -> list[str]:
    """Return the domains and networks in the name constraints; empty if there are none."""
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.NameConstraints).value
    except PARSE_ERRORS:
        return []
    return [
        f"*.{name.value.lstrip('.')}" if isinstance(name, x509.DNSName) else str(name.value)
        for name in constraints.permitted_subtrees or ()
        if isinstance(name, (x509.DNSName, x509.IPAddress))
    ]
