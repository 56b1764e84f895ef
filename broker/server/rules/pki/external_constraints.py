"""Compare names with the name constraints of an external root and its chain.

Clients apply the constraints of every CA on the path, including the root (RFC 5280 4.2.1.10). One
name outside them invalidates the whole certificate for clients that trust only that root.
"""

import ipaddress
from collections.abc import Iterable, Iterator

from cryptography import x509

from broker.common.certfiles.ca_certificate import get_name_constraints
from broker.common.certfiles.contents import format_subject
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.certfiles.x509_fields import PARSE_ERRORS, load_third_party_certificate
from broker.common.sentences import Command
from broker.common.text import TEXT_LENGTH_MAX
from broker.server.rules.pki.chain import (
    compute_key_identifier,
    encode_public_key_info,
    parse_der_certificate,
)
from broker.server.rules.pki.profile import Network
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

NAMES_LISTED_MAX = 8
SUBJECT_LENGTH_MAX = 200
TEST_LABEL = "certmesh-test"

Subtree = str | Network


class ExternalChain:
    """The certificates between a mesh and an external root.

    Args:
        cross: The certificates that services send after the intermediate, as concatenated DER.
        root: The external root. While a request is pending, its intermediates precede it.
    """

    def __init__(self, cross: bytes, root: bytes) -> None:
        served = [load_third_party_certificate(der) for der in split_concatenated_der(cross)]
        roots = split_concatenated_der(root)
        self.name = format_subject(roots[-1])[:SUBJECT_LENGTH_MAX]
        # See `cross_sign_mesh_root`: these form a second, shorter path.
        self._shortcuts = [cert for cert in served if _certifies_mesh_intermediate(cert)]
        self._served = [cert for cert in served if cert not in self._shortcuts]
        path = (*self._served, *map(load_third_party_certificate, roots))
        self._constraints = [
            ext.value for ext in map(_read_name_constraints, path) if ext is not None
        ]

    def list_permitted_domains(self) -> list[str]:
        subtrees = (
            s
            for c in self._constraints
            for s in _list_name_constraint_subtrees(c.permitted_subtrees)
        )
        domains = (subtree.lstrip(".") for subtree in subtrees if isinstance(subtree, str))
        return list(dict.fromkeys(filter(is_dns_name, domains)))

    def find_names_violating_constraints(self, names: Iterable[str]) -> list[str]:
        """Return the entries of `names` that this chain's name constraints do not fully permit.

        An entry is a DNS name, an IP address, a `*.domain` pattern or a network.
        """
        return [
            name
            for name in names
            if not all(_permits(constraints, _parse(name)) for constraints in self._constraints)
        ]

    def find_permitted_dns_name(self, patterns: Iterable[str]) -> str:
        """Return a DNS name that both the policy's patterns and this chain permit, or ""."""
        ours = [pattern.removeprefix("*.") for pattern in patterns]
        theirs = (d for d in self.list_permitted_domains() if any(_is_within(d, o) for o in ours))
        names = (f"{TEST_LABEL}.{domain}" for domain in (*ours, *theirs))
        return next(
            (n for n in names if is_dns_name(n) and not self.find_names_violating_constraints([n])),
            "",
        )

    def describe_name_constraint_violations(
        self, names: Iterable[str], certificates: str
    ) -> tuple[Problem, ...]:
        """Return a warning if this chain's name constraints exclude any of `names`.

        `certificates` is the warning's phrase for the certificates that clients will reject.
        """
        rejected = self.find_names_violating_constraints(names)
        if not rejected:
            return ()
        listed = ", ".join(rejected[:NAMES_LISTED_MAX])
        more = ", ..." if len(rejected) > NAMES_LISTED_MAX else ""
        text = (
            f"devices that trust only {self.name} will reject {certificates}, because the name "
            f"constraints on the way to it do not cover {listed}{more} (docs/reference/ca.md)"
        )
        return (build_warning(ProblemCode.CROSS_SIGNATURE_NAMES_EXCLUDED, text[:TEXT_LENGTH_MAX]),)

    def iter_warnings(
        self, allowed: Iterable[str], domain: str, issuing: bytes
    ) -> Iterator[Problem]:
        """Yield a warning for each kind of client that will reject this chain.

        Args:
            allowed: The policy's names and networks.
            domain: The mesh's own domain, which is in every member's certificate.
            issuing: The current intermediate certificate.
        """
        affects_members = bool(self.find_names_violating_constraints([f"*.{domain}"]))
        affected = "some certificates" + ", including every host's own" * affects_members
        yield from self.describe_name_constraint_violations(allowed, affected)
        if len(self._served) > 1:
            yield build_warning(
                ProblemCode.CROSS_SIGNATURE_ROOT_NEEDED,
                "GnuTLS clients that trust only this mesh's own root reject the cross-signed "
                f"chain: keep {self.name} on them (docs/reference/ca.md)",
            )
        current = parse_der_certificate(issuing)
        if any(
            cert.public_key() == current.public_key()
            and get_name_constraints(cert) != get_name_constraints(current)
            for cert in self._shortcuts
        ):
            yield build_warning(
                ProblemCode.CROSS_SIGNATURE_OLD_CONSTRAINTS,
                t"the cross-certificate from {self.name} still has the previous name constraints, "
                t"which Go and Mbed TLS clients read: "
                t"{Command('certmesh ca install --root FILE --root-key FILE')}",
            )


def _certifies_mesh_intermediate(certificate: x509.Certificate) -> bool:
    """Return whether `certificate` is for a certmesh intermediate CA, by its key identifier.

    certmesh derives key identifiers with SHA-256, whereas other CAs use SHA-1.
    """
    key_id = compute_key_identifier(encode_public_key_info(certificate.public_key()))
    return key_id in certificate.tbs_certificate_bytes


def _read_name_constraints(cert: x509.Certificate) -> x509.Extension[x509.NameConstraints] | None:
    try:
        return get_name_constraints(cert)
    except PARSE_ERRORS:
        return None  # older releases stored a root without reading its extensions


def _parse(name: str) -> Subtree:
    """Convert a name to name constraint form: an IP network, or `.domain` for `*.domain`."""
    try:
        return ipaddress.ip_network(name)
    except ValueError:
        return name.removeprefix("*")


def _list_name_constraint_subtrees(names: Iterable[x509.GeneralName] | None) -> list[Subtree]:
    return [
        name.value.lower() if isinstance(name, x509.DNSName) else ipaddress.ip_network(name.value)
        for name in names or ()
        if isinstance(name, x509.DNSName | x509.IPAddress)
    ]


def _permits(constraints: x509.NameConstraints, subject: Subtree) -> bool:
    permitted = [
        subtree
        for subtree in _list_name_constraint_subtrees(constraints.permitted_subtrees)
        if isinstance(subtree, str) == isinstance(subject, str)
    ]
    is_single_name = isinstance(subject, str) and not subject.startswith(".")
    is_excluded = any(
        _is_within(subject, subtree) or (not is_single_name and _is_within(subtree, subject))
        for subtree in _list_name_constraint_subtrees(constraints.excluded_subtrees)
    )
    return not is_excluded and (not permitted or any(_is_within(subject, s) for s in permitted))


def _is_within(inner: Subtree, outer: Subtree) -> bool:
    """Return whether `outer` covers `inner`. A domain with a leading dot excludes its own apex."""
    if isinstance(inner, str) and isinstance(outer, str):
        return not outer or inner == outer or inner.endswith(f".{outer.lstrip('.')}")
    if isinstance(inner, str) or isinstance(outer, str):
        return False
    return inner.network_address in outer and inner.broadcast_address in outer
