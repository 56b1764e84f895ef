"""Copy a service's files and reload it. The node and the root helper both run this."""

import errno
import shlex
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from broker.common.deploy import commands, container_lookup, containers, files, source_keys, units
from broker.common.deploy.messages import DeployRequest, DeployResult, Destination
from broker.common.host.service_files import TRUST_FILES


class PrivateFiles(NamedTuple):
    """Where whoever runs the steps keeps a service's secrets between requests."""

    password_backup: Path
    source_keys: Path


def run(destination: Destination, request: DeployRequest, private: PrivateFiles) -> DeployResult:
    """Carry out a request, and return the step that failed, if any."""
    if request.fetch:
        return source_keys.fetch(destination.source, request, private.source_keys)
    if request.observe:
        return _observe(destination, request)
    if request.recover:
        return units.reload(destination, request)
    directory = destination.directory
    pems = request.files
    is_foreign = False
    try:
        if destination.source:
            pems = source_keys.add_key_files(pems, private.source_keys)
        if directory and request.keep_foreign_ca:
            is_foreign = files.has_foreign_ca(destination, pems.get("ca.pem", b""))
        if is_foreign:
            pems = {name: pem for name, pem in pems.items() if name not in TRUST_FILES}
        request = replace(request, files=pems)
        if directory and not request.verify:
            _copy(destination, request, private.password_backup)
        elif directory and (changed := _compare(destination, request, private.password_backup)):
            return DeployResult("copy", f"{directory} lacks the current {', '.join(changed)}")
    except (OSError, LookupError, ValueError) as error:
        reason = _explain(error, request.label, directory)
        return DeployResult("copy", f"cannot copy the files to {directory}: {reason}")
    result = _reload(destination, request) if request.reload and pems else DeployResult()
    return replace(result, kept_foreign_ca=is_foreign)


def _observe(destination: Destination, request: DeployRequest) -> DeployResult:
    try:
        if not destination.container:
            return DeployResult(activity=units.observe(destination, request))
        result = containers.observe(destination)
    except units.ReloadError:
        return DeployResult(activity="unknown")
    if result.is_missing and request.seek_successor:
        return replace(result, successor=container_lookup.find_successor(destination))
    return result


def _reload(destination: Destination, request: DeployRequest) -> DeployResult:
    if destination.container:
        return containers.reload(destination, request)
    result = units.reload(destination, request)
    if destination.command and not result.step:
        try:
            commands.run_recorded(destination)
        except units.ReloadError as error:
            return replace(result, step="reload", detail=str(error))
    return result


def _copy(destination: Destination, request: DeployRequest, password_backup: Path) -> None:
    contents = request.files
    if destination.pkcs12:
        from broker.common.deploy import keystore  # noqa: PLC0415 (a third of the helper's start time)

        contents = keystore.build(destination, request, password_backup) | contents
    files.write(destination, contents)


def _compare(destination: Destination, request: DeployRequest, password_backup: Path) -> list[str]:
    changed = files.find_changed(destination, request.files)
    if destination.pkcs12:
        from broker.common.deploy import keystore  # noqa: PLC0415 (see above)

        changed += keystore.find_changed(destination, request, password_backup)
    return changed


def _explain(error: Exception, label: str, directory: str) -> str:
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    if error.errno in {errno.ENOENT, errno.EROFS, errno.EACCES}:
        edit = f"sudo certmesh cert edit {label} --to {shlex.quote(directory)}"
        return f"{error.strerror}; repair the directory, or run {edit}"
    return error.strerror
