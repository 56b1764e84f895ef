"""Which of a certificate's names a service is probed and tested for."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.proxy import site_records
from broker.common.settings.probe_target import parse_tls_probe_target


def select(
    config: ServiceDescription, sans: Sequence[str], kept: Iterable[str] = ()
) -> tuple[str, ...]:
    """Leave out the names that a written site lacks, except those `kept` or in a probe.

    A certificate has all the names that were granted, which may be more than its site was given.
    """
    record = None
    with suppress(ConflictError):
        record = site_records.read(config.label) if config.backend and config.place else None
    if record is None or not record.text or record.place != config.place:
        return tuple(sans)
    hosts = (parse_tls_probe_target(target).host for target in config.probes)
    wanted = {*record.names, *kept, *hosts}
    return tuple(san for san in sans if san in wanted) or tuple(sans)
