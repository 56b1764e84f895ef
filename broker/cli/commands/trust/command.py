"""`certmesh trust`: add or remove the root certificate in this machine's trust stores."""

from collections.abc import Callable, Iterable
from typing import Any, override

import click
from msgspec.structs import asdict, replace

from broker.cli.commands.trust.check import check
from broker.cli.commands.trust.page import page
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.usage_error import UsageError
from broker.cli.truststore.anchor import TrustAnchor, load_node_trust_anchors
from broker.cli.truststore.base import RootTrustState, TrustStore, UnavailableStore
from broker.cli.truststore.discovery import STORE_KINDS, find_trust_stores
from broker.cli.truststore.nss import NSSStore
from broker.common import path_checks, sentences
from broker.common.display.formatting import group_digits
from broker.common.errors import MeshError, NoMeshError, NotFoundError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence

INSTALLED_STATES = frozenset({"installed", "none"})
UNINSTALLED_STATES = frozenset({"missing", "none"})


class TrustStoreNamesType(click.ParamType[tuple[str, ...]]):
    """Click parameter type for a comma-separated list of trust store names."""

    name = "stores"

    @override
    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, ...]:
        """Split and deduplicate the names. An unknown name is a usage error."""
        if isinstance(value, tuple):
            return value
        names = tuple(dict.fromkeys(str(value).split(",")))
        if unknown := [name for name in names if name not in STORE_KINDS]:
            self.fail(
                f"unknown trust store {unknown[0]!r}; choose from: {', '.join(STORE_KINDS)}",
                param,
                ctx,
            )
        return names


stores_option = click.option(
    "--store",
    "names",
    type=TrustStoreNamesType(),
    default=",".join(STORE_KINDS),
    show_default=True,
    metavar="NAMES",
    help="Comma-separated list of trust stores.",
)
url_option = click.option(
    "--url", default="", metavar="URL", help="Without a node: get the root from this trust page."
)
pin_option = click.option(
    "--pin", default="", metavar="HEX", help="Without a node: the root's SHA-256 fingerprint."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would be done.")


@click.group(cls=CommandGroup, commands=(page, check))
def trust() -> None:
    """Make browsers and devices trust the CA.

    `page` serves the root certificate to any device, and `check` lets a reverse proxy refuse
    revoked certificates. The other commands work on this machine's system, NSS and Firefox stores.
    """


@trust.command(as_owner=False)
@url_option
@pin_option
@stores_option
@dry_run_option
@pass_session
def install(ctx: CLIContext, *, url: str, pin: str, names: tuple[str, ...], dry_run: bool) -> int:
    """Add the root certificate to the trust stores."""
    question = "Make programs on this machine trust all certificates from this CA?"
    operation = _TrustStoreOperation(
        "install", INSTALLED_STATES, lambda store, anchor: store.install(anchor)
    )
    anchors = _load_trust_anchors(ctx, url, pin)
    return _run_trust_store_operation(ctx, anchors, names, operation, question, dry_run=dry_run)


@trust.command(as_owner=False)
@url_option
@pin_option
@stores_option
@dry_run_option
@pass_session
def uninstall(ctx: CLIContext, *, url: str, pin: str, names: tuple[str, ...], dry_run: bool) -> int:
    """Remove the root certificate from the trust stores. Other roots are not affected.

    The CA need not be reachable. On a machine without a node, --pin alone selects the root.
    """
    question = "Stop trusting this CA on this machine?"
    operation = _TrustStoreOperation(
        "uninstall", UNINSTALLED_STATES, lambda store, anchor: store.uninstall(anchor)
    )
    anchors = _find_anchors_to_remove(ctx, url, pin, names)
    return _run_trust_store_operation(ctx, anchors, names, operation, question, dry_run=dry_run)


@trust.command(as_owner=False)
@url_option
@pin_option
@stores_option
@pass_session
def status(ctx: CLIContext, *, url: str, pin: str, names: tuple[str, ...]) -> int:
    """Show which trust stores contain the root certificate.

    Exits with status 3 if any store lacks it.
    """
    anchors = _load_trust_anchors(ctx, url, pin)
    findings = [
        (anchor, store.get_anchor_install_status(anchor))
        for anchor in anchors
        for store in find_trust_stores(names)
    ]
    if ctx.json:
        ctx.screen.print_json(
            "trust-status",
            {**_build_mesh_identity_json(anchors), "stores": _build_store_states_json(findings)},
        )
    else:
        _print_trust_store_states(ctx, findings)
    return (
        Exit.OK
        if all(finding.state in INSTALLED_STATES for _, finding in findings)
        else Exit.ATTENTION
    )


class _TrustStoreOperation:
    """An install or uninstall operation, with the store states in which it has nothing to do."""

    def __init__(
        self, verb: str, done: frozenset[str], act: Callable[[TrustStore, TrustAnchor], None]
    ) -> None:
        self.verb = verb
        self.done = done
        self.act = act

    def inspect(self, store: TrustStore, anchor: TrustAnchor) -> RootTrustState:
        """Return the root's state in a store. An absent root needs no advice when uninstalling."""
        finding = store.get_anchor_install_status(anchor)
        if self.verb == "install":
            return finding
        if isinstance(store, UnavailableStore) and store.is_empty:
            finding = replace(finding, state="none")
        return replace(finding, hint="") if finding.state in self.done else finding

    def apply_to_store(self, store: TrustStore, anchor: TrustAnchor) -> RootTrustState:
        """Apply the operation to one store and return its new state.

        An error is returned in the finding so that the remaining stores are still processed.
        """
        before = self.inspect(store, anchor)
        if before.state in self.done or before.state == "unavailable":
            return before
        try:
            self.act(store, anchor)
        except MeshError as error:
            detail = f"{before.detail}; {error.detail}" if before.detail else error.detail
            return RootTrustState(
                before.store, before.place, before.state, detail, error.marked_hint
            )
        return self.inspect(store, anchor)


def _run_trust_store_operation(
    ctx: CLIContext,
    anchors: tuple[TrustAnchor, ...],
    names: tuple[str, ...],
    operation: _TrustStoreOperation,
    question: str,
    *,
    dry_run: bool,
) -> int:
    stores = find_trust_stores(names)
    pairs = [(anchor, store) for anchor in anchors for store in stores]
    findings = [(anchor, operation.inspect(store, anchor)) for anchor, store in pairs]
    pending = [finding for _, finding in findings if finding.state not in operation.done]
    before = [finding.state for _, finding in findings]
    has_work = any(finding.state != "unavailable" for finding in pending)
    if has_work and not dry_run:
        for anchor in anchors:
            ctx.screen.print_note(f"mesh {anchor.mesh}  root sha256 {group_digits(anchor.pin)}")
        ctx.confirm(question)
        findings = [(anchor, operation.apply_to_store(store, anchor)) for anchor, store in pairs]
    if ctx.json:
        answer = {
            **_build_mesh_identity_json(anchors),
            "dry_run": dry_run,
            "changed": has_work if dry_run else before != [each.state for _, each in findings],
            "stores": _build_store_states_json(findings),
        }
        ctx.screen.print_json(f"trust-{operation.verb}", answer)
    else:
        _print_trust_store_states(ctx, findings)
    if dry_run:
        for finding in pending:
            ctx.screen.print_note(f"would {operation.verb}: {finding.place}")
        return Exit.OK
    return (
        Exit.OK
        if all(finding.state in operation.done for _, finding in findings)
        else Exit.ATTENTION
    )


def _find_anchors_to_remove(
    ctx: CLIContext, url: str, pin: str, names: tuple[str, ...]
) -> tuple[TrustAnchor, ...]:
    """Look in the stores themselves, because the CA and the node may both be gone."""
    from broker.cli.truststore.download import parse_pin  # noqa: PLC0415 (slow import)

    if (
        not pin
        and path_checks.exists(ctx.settings_file)
        and path_checks.exists(ctx.paths.membership)
    ):
        return _load_trust_anchors(ctx, url, pin)
    stores = find_trust_stores(names)
    installed = dict.fromkeys(anchor for store in stores for anchor in store.list_anchors())
    choices = sentences.join(
        "; ",
        (
            Sentence(t"for {each.mesh}: {Command(f'certmesh trust uninstall --pin {each.pin}')}")
            for each in installed
        ),
    )
    if pin:
        pin = parse_pin(pin)
        if found := tuple(anchor for anchor in installed if anchor.pin == pin):
            return found
        for store in stores:
            if isinstance(store, NSSStore) and (imported := store.find_anchor(pin)):
                return (imported,)
        if not url:
            raise NotFoundError(
                f"no installed root has the fingerprint {group_digits(pin)}",
                hint=choices or "run this command as the user who installed it",
            )
    try:
        return _load_trust_anchors(ctx, url, pin)
    except NoMeshError as error:
        raise NoMeshError(error.detail, hint=choices or error.marked_hint) from None


def _load_trust_anchors(ctx: CLIContext, url: str, pin: str) -> tuple[TrustAnchor, ...]:
    """Return the root at `url` that matches `pin`, or without them this node's roots."""
    if bool(url) != bool(pin):
        raise UsageError(
            t"--url and --pin must be used together; to see both, "
            t"{Command('certmesh trust page', on='a host of the mesh')}"
        )
    if url:
        from broker.cli.truststore.download import download_trust_anchor  # noqa: PLC0415 (slow import)

        return (download_trust_anchor(url, pin, ctx.get_timeout_ms_or_default()),)
    if not path_checks.exists(ctx.settings_file):
        raise NoMeshError(
            f"there is no certmesh node in {ctx.home}",
            hint=ctx.suggest_node(
                Sentence(
                    t"add --url URL --pin HEX; to see both, "
                    t"{Command('certmesh trust page', on='a host of the mesh')}"
                )
            ),
        )
    return load_node_trust_anchors(ctx)


def _build_mesh_identity_json(anchors: tuple[TrustAnchor, ...]) -> dict[str, Any]:
    return {"mesh": anchors[0].mesh, "pin": anchors[0].pin}


def _build_store_states_json(
    findings: Iterable[tuple[TrustAnchor, RootTrustState]],
) -> list[dict[str, Any]]:
    return [{"pin": anchor.pin, **asdict(finding)} for anchor, finding in findings]


def _print_trust_store_states(
    ctx: CLIContext, findings: Iterable[tuple[TrustAnchor, RootTrustState]]
) -> None:
    rows = list(findings)
    ctx.screen.print_table(
        ("STORE", "STATE", "ROOT", "WHERE", "DETAIL"),
        [
            (finding.store, finding.state, anchor.pin[:12], finding.place, finding.detail or "-")
            for anchor, finding in rows
        ],
    )
    for hint in dict.fromkeys(finding.hint for _, finding in rows if finding.hint):
        ctx.screen.print_note(t"do: {hint}")
