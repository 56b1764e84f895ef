"""The rows of `ca show` and `ca reissue` that say what the CA may sign."""

from collections.abc import Iterator

from broker.common.display.formatting import format_date, group_digits
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.authority.ca import CAInfoView
from broker.wire.authority.root_kind import EarlierRoot

PIN_DIGITS_SHOWN = 16


def build_intermediate_rows(view: CAInfoView) -> list[tuple[str, str]]:
    criticality = "critical" if view.critical_constraints else "not critical"
    return [
        ("names", ", ".join(view.permitted_names) or "none"),
        ("networks", ", ".join(view.permitted_networks) or "none"),
        ("constraints", f"the above, on the intermediate; {criticality}"),
        *([("CRL URL", view.crl_url)] if view.crl_url else []),
    ]


def iter_root_rows(view: CAInfoView) -> Iterator[tuple[str, Wording]]:
    """Yield the root's limits, and every way around them that a device may still trust."""
    yield "root limit", _describe_root_limit(view)
    if view.root_constraints:
        for signer in view.unlimited_cross_signers:
            yield "", f"not on devices that trust only {signer}, whose cross-certificate lacks it"
    for root in view.earlier_roots:
        yield "old root", _describe_earlier_root(root)


def _describe_root_limit(view: CAInfoView) -> Wording:
    from broker.common.certfiles import root_limits  # noqa: PLC0415 (loads cryptography)

    if not view.root_constraints:
        return Sentence(
            t"none: its key can vouch for any website; to limit it: "
            t"{Command('certmesh ca rollover start --limit-root')}"
        )
    names = view.root_constraints
    if view.root_kind == "private":
        names = ("private domains and networks", *root_limits.list_public(names))
    return f"{', '.join(names)}; {'for TLS only' if view.root_is_for_tls else 'for any purpose'}"


def _describe_earlier_root(root: EarlierRoot) -> str:
    scope = "any website" if root.kind == "unlimited" else "the names that it permits"
    return (
        f"sha256 {group_digits(root.pin[:PIN_DIGITS_SHOWN])} ...: devices that still have it trust "
        f"its key for {scope}, until {format_date(root.not_after)}"
    )
