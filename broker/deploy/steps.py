"""Copy a service's files and reload its unit. The node and the root helper both run this."""

import errno

from broker.deploy import files, units
from broker.deploy.messages import DeployRequest, DeployResult, Destination
from broker.host.service_files import TRUST_FILES


def run(destination: Destination, request: DeployRequest) -> DeployResult:
    """Carry out a request, and return the step that failed, if any."""
    directory, pems, is_foreign = destination.directory, request.files, False
    try:
        if directory and request.keep_foreign_ca:
            is_foreign = files.has_foreign_ca(destination, pems.get("ca.pem", b""))
        if is_foreign:
            pems = {name: pem for name, pem in pems.items() if name not in TRUST_FILES}
        if directory and not request.verify:
            files.write(destination, request.label, pems)
        elif directory and (changed := files.find_changed(destination, pems)):
            return DeployResult("copy", f"{directory} lacks the current {', '.join(changed)}")
    except (OSError, LookupError, ValueError) as error:
        reason = _explain(error, request.label)
        return DeployResult("copy", f"cannot copy the files to {directory}: {reason}")
    try:
        if destination.unit and request.reload and pems:
            units.reload(destination.unit, destination.timeout_ms / 1000)
    except units.ReloadError as error:
        return DeployResult("reload", f"cannot reload {destination.unit}: {error}")
    return DeployResult(kept_foreign_ca=is_foreign)


def _explain(error: Exception, label: str) -> str:
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    if error.errno in {errno.ENOENT, errno.EROFS, errno.EACCES}:
        repeat = f"repeat sudo certmesh cert add {label} with its options"
        return f"{error.strerror}; repair the directory, or {repeat}"
    return error.strerror
