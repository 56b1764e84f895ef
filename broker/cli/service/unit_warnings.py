"""Say where a service's systemd units will not do what `cert add --reload` suggests."""

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from broker.common.deploy import units
from broker.common.deploy.service import ServiceDescription
from broker.common.sentences import Command, Sentence, Wording
from broker.wire.monitoring.problems import ProblemCode

TIMEOUT_S = 10


class UnitWarning(NamedTuple):
    code: ProblemCode
    detail: str
    hint: Wording


def find(config: ServiceDescription) -> Iterator[UnitWarning]:
    """Yield a warning for each unit that is not running, or that each revocation restarts."""
    try:
        states = units.show(config.destination.units, TIMEOUT_S)
    except units.ReloadError:
        return  # the deployment reports that
    for unit in states:
        if not (unit.is_running or unit.is_task):
            detail = f"{unit.id} is not running, and renewals will not start it"
            yield UnitWarning(ProblemCode.SERVICE_WAITING, detail, "check its name, or start it")
        is_chosen = config.restart or config.crl_reload is not None
        if unit.load_state == "loaded" and unit.can_reload == "no" and not is_chosen:
            options = " ".join(f"--restart {shlex.quote(u)}" for u in config.destination.units)
            detail = f"{unit.id} cannot reload, so every revocation in the mesh restarts it"
            command = Command(f"certmesh cert edit {config.label} {options}")
            hint = Sentence(t"unless it checks client certificates, run: {command}")
            yield UnitWarning(ProblemCode.SERVICE_RESTARTS, detail, hint)
