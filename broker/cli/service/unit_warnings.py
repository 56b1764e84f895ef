"""Say where a service's systemd units will not do what `cert add --reload` suggests."""

import shlex
from collections.abc import Iterator

from broker.common.deploy import units
from broker.common.deploy.service import ServiceDescription
from broker.wire.monitoring.problems import ProblemCode

TIMEOUT_S = 10


def find(config: ServiceDescription) -> Iterator[tuple[ProblemCode, str]]:
    """Yield a warning for each unit that is not running, or that each revocation restarts."""
    try:
        states = units.show(config.destination.units, TIMEOUT_S)
    except units.ReloadError:
        return  # the deployment reports that
    for unit in states:
        if not (unit.is_running or unit.is_task):
            warning = f"{unit.id} is not running, and renewals will not start it"
            yield ProblemCode.SERVICE_WAITING, f"{warning}; check its name, or start it"
        is_chosen = config.restart or config.crl_reload is not None
        if unit.load_state == "loaded" and unit.can_reload == "no" and not is_chosen:
            options = " ".join(f"--restart {shlex.quote(u)}" for u in config.destination.units)
            warning = (
                f"{unit.id} cannot reload, so every revocation in the mesh restarts it; unless "
                f"it checks client certificates, run: certmesh cert edit {config.label} {options}"
            )
            yield ProblemCode.SERVICE_RESTARTS, warning
