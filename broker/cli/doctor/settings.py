"""Check that certmesh.toml is valid. An invalid key prevents every process from restarting."""

from collections.abc import Iterator
from pathlib import Path

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node import settings_link
from broker.cli.node.supervisor import Supervisor
from broker.common.errors import MeshError, SettingsError
from broker.common.settings.loading import check_address_lists

NAME = "settings"


def check_settings_file(node: DoctorContext) -> Iterator[Finding]:
    """Validate the settings file in the same way as the node's processes."""
    try:
        if node.settings_error is None:
            settings_link.check_visible_to_node(node.cli.settings_file, Supervisor(node.paths))
    except SettingsError as error:
        yield evaluate_settings_file(node.cli.settings_file, error)
        return
    try:
        if node.settings_error is None:
            check_address_lists(node.settings, str(node.cli.settings_file))
    except SettingsError as error:
        yield Finding(NAME, "warn", error.detail, error.marked_hint)
    else:
        yield evaluate_settings_file(node.cli.settings_file, node.settings_error)


def evaluate_settings_file(file: Path, error: MeshError | None) -> Finding:
    """Return the finding for the settings file and its validation error, if any."""
    if error is None:
        return Finding(NAME, "ok", str(file))
    return Finding(NAME, "fail", error.detail, error.marked_hint)
