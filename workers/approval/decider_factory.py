"""Create the decider selected by the settings or by `--decider`."""

from collections.abc import Sequence

from broker.common.errors import MalformedMessageError, SettingsError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import NO_PROXY, ApprovalSettings, OutboundSettings
from broker.wire.people.operator_names import format_operator
from workers.approval.decider import ApprovalDecider, DenyAllDecider, LeavePendingDecider
from workers.approval.prompt import PromptDecider
from workers.approval.terminal import Terminal
from workers.shared.os_accounts import get_current_os_account

DECIDER_FLAG = "--decider"
DECIDER_NAMES = ("deny", "queue", "prompt", "webhook")


def extract_decider_option(argv: Sequence[str]) -> tuple[str, list[str]]:
    """Return the value of `--decider` ("" if absent) and the remaining arguments.

    Raises:
        ValueError: The value is missing or is not a known decider.
    """
    rest = list(argv)
    if DECIDER_FLAG not in rest:
        return "", rest
    index = rest.index(DECIDER_FLAG)
    name = rest[index + 1] if index + 1 < len(rest) else ""
    if name not in DECIDER_NAMES:
        raise ValueError(f"{DECIDER_FLAG} must be one of: {', '.join(DECIDER_NAMES)}")
    return name, rest[:index] + rest[index + 2 :]


def make_approval_decider(
    name: str, settings: ApprovalSettings, paths: Paths, outbound: OutboundSettings = NO_PROXY
) -> ApprovalDecider:
    """Create the approval backend called `name`. An unknown name denies every request.

    Relative file names in `settings` are resolved against the home directory.

    Raises:
        SettingsError: The webhook is not configured, or its secret is unusable.
    """
    match name:
        case "prompt":
            return PromptDecider(
                Terminal, resolve_operator_name(settings.operator), settings.timeout
            )
        case "queue":
            return LeavePendingDecider()
        case "webhook":
            return _make_webhook_decider(settings, paths, outbound)
        case _:
            return DenyAllDecider()


def resolve_operator_name(configured: str) -> str:
    """Return the operator name to record for decisions made at the prompt.

    Environment variables are ignored because the user can set them freely. A shared account with no
    configured name is anonymous, so a mesh that requires operator names rejects its approvals.

    Raises:
        SettingsError: `configured` is not a valid operator name.
    """
    account = get_current_os_account()
    if not account.shared:
        return account.name
    try:
        return format_operator(account.name, configured)
    except MalformedMessageError as error:
        raise SettingsError(f"approval.operator: {error.detail}", hint=error.marked_hint) from None


def _make_webhook_decider(
    settings: ApprovalSettings, paths: Paths, outbound: OutboundSettings
) -> ApprovalDecider:
    if not settings.webhook:
        raise SettingsError(
            "the webhook decider requires approval.webhook, which is not set",
            hint="set it to an https URL",
        )
    # Imported lazily so that other deciders do not pay the memory cost of `requests`.
    from workers.approval.webhook import WebhookDecider, load_webhook_config  # noqa: PLC0415

    return WebhookDecider(load_webhook_config(settings, paths, outbound))
