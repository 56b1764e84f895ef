"""`certmesh config share` and `unshare`: move settings between this node and the mesh."""

import click
import msgspec

from broker.cli.context import CLIContext
from broker.cli.node import shared_files, shared_settings
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.errors import ConflictError
from broker.common.sentences import assign_host
from broker.common.settings import shared
from broker.wire.monitoring.sharing import FeatureChange

FEATURE = click.Choice(tuple(shared.FEATURES))


class SharingResult(msgspec.Struct, frozen=True):
    """The features that the command covered, and the key holders to which they apply."""

    features: tuple[str, ...]
    holders: tuple[str, ...]
    changed: bool


@click.command(cls=CommandWithGlobalOptions)
@click.argument("names", nargs=-1, type=FEATURE, metavar="[FEATURE]...")
@pass_session
def share(ctx: CLIContext, *, names: tuple[str, ...]) -> None:
    """Apply this host's own settings to every key holder.

    Moves the settings for ACME, the dashboard, the trust page, alerts and the backup schedule from
    certmesh.toml to the mesh. Other key holders may then open ports. FEATURE limits that to acme,
    dashboard, trust-page, backup, notify (the options for all alerts), no-alerts or a kind of alert
    target, such as webhook.
    """
    holders = _require_running_key_holder(ctx)
    changes: list[FeatureChange] = []
    own: dict[str, object] = {}
    for feature in (shared.FEATURES[name] for name in names or shared.FEATURES):
        values = shared_settings.read_own_values(ctx, feature)
        if not values or (feature.is_target and feature.keys[0] not in values):
            continue
        patch, kept = shared_settings.convert_listener(ctx, feature, values)
        if feature.is_target:  # no option of a previous target may remain
            patch = dict.fromkeys(feature.keys) | patch
        changes.append(shared_files.build_change(ctx, feature, patch))
        own |= dict.fromkeys(values) | kept
    changed = bool(changes) and shared_settings.share(ctx, changes, own).changed
    for change in changes:
        shared_files.delete_copies(ctx, change.feature)
    result = SharingResult(tuple(change.feature for change in changes), holders, changed)
    if ctx.json:
        ctx.screen.print_json("config-share", to_json_value(result))
    elif changes:
        ctx.screen.line(f"every key holder now uses this host's settings for {_list(result)}")
    else:
        ctx.screen.line("this host has no settings of its own to share")


@click.command(cls=CommandWithGlobalOptions)
@click.argument("names", nargs=-1, required=True, type=FEATURE, metavar="FEATURE...")
@pass_session
def unshare(ctx: CLIContext, *, names: tuple[str, ...]) -> None:
    """Remove a feature's shared settings from the mesh.

    Each key holder returns to its own settings, or to the defaults. FEATURE is as for `certmesh
    config share`.
    """
    _require_running_key_holder(ctx)
    changes = [FeatureChange(name, dict.fromkeys(shared.FEATURES[name].keys)) for name in names]
    outcome = shared_settings.share(ctx, changes, {})
    result = SharingResult(names, outcome.holders, outcome.changed)
    if ctx.json:
        ctx.screen.print_json("config-unshare", to_json_value(result))
    else:
        ctx.screen.line(f"the mesh has no settings for {_list(result)}")


def _list(result: SharingResult) -> str:
    return ", ".join(shared.FEATURES[name].title for name in result.features)


def _require_running_key_holder(ctx: CLIContext) -> tuple[str, ...]:
    view = shared_settings.fetch_view(ctx)
    if view is None:
        raise ConflictError(
            "shared settings can be changed only on a running key holder",
            hint=t"run this on the primary or a standby, after "
            t"{assign_host('a key holder', ctx.format_command('up'))}",
        )
    return view.holders
