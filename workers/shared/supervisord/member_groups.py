"""Keeps supervisord from starting the key holders' programs on a plain member.

Their groups stay in the configuration, so the watchdog can add them when the member is nominated.
"""

import traceback
from typing import Any

from supervisor.medusa.asyncore_25 import ExitNow
from supervisor.supervisord import Supervisor

from broker.common import path_checks
from broker.common.runtime.paths import Paths
from broker.wire.processes.watchdog import KEY_HOLDER_GROUPS


def list_unneeded(paths: Paths) -> tuple[str, ...]:
    """Return the groups that this node does not need at its start."""
    is_plain_member = path_checks.exists(paths.membership) and not path_checks.exists(
        paths.authority
    )
    return KEY_HOLDER_GROUPS if is_plain_member else ()


class SelectiveSupervisor(Supervisor):  # type: ignore[misc]  # supervisor has no types
    """A supervisord that starts without the groups in `skipped`."""

    def __init__(self, skipped: tuple[str, ...], options: Any) -> None:
        super().__init__(options)
        self._skipped = skipped

    def add_process_group(self, config: Any) -> bool:
        return config.name not in self._skipped and bool(super().add_process_group(config))

    def runforever(self) -> None:
        self._skipped = ()
        try:
            # The stock loop starts the programs only after its first poll, which takes a second.
            with self.options.checking_preload_once():
                for group in sorted(self.process_groups.values()):
                    group.transition()
            super().runforever()
        except ExitNow:
            raise
        except Exception:
            # A daemon has no standard error, so the reason would be lost.
            self.options.logger.critical(traceback.format_exc())
            raise
