"""Keep the keys of a service's source, so that the node can deploy them without seeing them.

The node gets only the certificates, and sends them back to say which pair to deploy. Earlier keys
stay for as long as it may roll back to them, because their program may have overwritten its own.
"""

import hashlib
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.deploy import source_faults
from broker.common.deploy.messages import DeployRequest, DeployResult, Source
from broker.common.errors import FileRejectedError
from broker.common.host.service_files import CERTIFICATE_FILES
from broker.common.runtime.files import ensure_private_directory, write_atomic

_PEM_END = b"-----END CERTIFICATE-----\n"


def compute_id(fullchain: bytes) -> str:
    return hashlib.sha256(fullchain).hexdigest()


def fetch(source: Source | None, request: DeployRequest, directory: Path) -> DeployResult:
    """Keep the source's current key, and return its certificates or why the pair is refused."""
    from broker.common.deploy import source_moves  # noqa: PLC0415 (a third of the helper's start time)
    from broker.common.deploy.source import read  # noqa: PLC0415
    from broker.common.deploy.source_certificate import list_covered  # noqa: PLC0415

    if source is None:
        reason = "root has recorded no --from for this service"
        return source_faults.refuse(
            source_faults.build("missing", reason, "repeat its cert add line")
        )
    try:
        pair = read(source)
    except FileRejectedError as error:
        fault = source_faults.describe_error(error)
        moved = source_moves.find(source) if fault.cause in {"missing", "expired"} else None
        return replace(source_faults.refuse(fault), moved=moved)
    if source.names and not list_covered(source.names, pair.names):
        fault = source_faults.describe_missing_names(request.label, source, list(source.names))
        return source_faults.refuse(fault)
    current = directory / compute_id(pair.fullchain)
    try:
        ensure_private_directory(directory)
        if not path_checks.exists(current) or current.read_bytes() != pair.key:
            write_atomic(current, pair.key)
        for file in directory.iterdir():
            if file != current and file.name not in request.keep:
                file.unlink()
    except OSError as error:
        return DeployResult("copy", f"cannot keep the key in {directory}: {error.strerror}")
    is_overdue = wall_clock_s() >= source_faults.compute_overdue_time(
        pair.not_before, pair.not_after
    )
    moved = source_moves.find(source) if is_overdue else None
    return DeployResult(fullchain=pair.fullchain.decode(), moved=moved)


def add_key_files(files: Mapping[str, bytes], directory: Path) -> dict[str, bytes]:
    """Complete a request's `fullchain.pem` with the other files of that pair.

    Raises:
        ValueError: The request brings its own key, or certificates that `fetch` has not accepted.
    """
    given = files.keys() & CERTIFICATE_FILES
    if not given:
        return dict(files)
    if given != {"fullchain.pem"}:
        raise ValueError("this service takes its key only from its --from files")
    fullchain = files["fullchain.pem"]
    try:
        key = (directory / compute_id(fullchain)).read_bytes()
    except FileNotFoundError:
        raise ValueError(f"{directory} lacks the key of this certificate") from None
    chain = fullchain.partition(_PEM_END)[2]
    return {**files, "key.pem": key, "combined.pem": key + fullchain, "chain.pem": chain}
