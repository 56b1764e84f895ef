"""Keep the keys of a service's source, so that the node can deploy them without seeing them.

The node gets only the certificates, and sends them back to say which pair to deploy. Earlier keys
stay for as long as it may roll back to them, because their program may have overwritten its own.
"""

import hashlib
from collections.abc import Mapping
from pathlib import Path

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
    from broker.common.deploy.source import list_uncovered, read  # noqa: PLC0415 (a third of the helper's start time)

    if source is None:
        reason = "root has recorded no --from for this service"
        return source_faults.refuse(
            source_faults.build("missing", reason, "repeat its cert add line")
        )
    try:
        pair = read(source)
    except FileRejectedError as error:
        return source_faults.refuse(source_faults.describe_error(error))
    if missing := list_uncovered(source.names, pair.names):
        fault = source_faults.describe_missing_names(request.label, source, missing)
        return source_faults.refuse(fault)
    current = directory / compute_id(pair.fullchain)
    try:
        ensure_private_directory(directory)
        if not current.exists() or current.read_bytes() != pair.key:
            write_atomic(current, pair.key)
        for file in directory.iterdir():
            if file != current and file.name not in request.keep:
                file.unlink()
    except OSError as error:
        return DeployResult("copy", f"cannot keep the key in {directory}: {error.strerror}")
    return DeployResult(fullchain=pair.fullchain.decode())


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
