"""What a service has loaded. It is on disk, so a change while the node is down is not missed."""

from pathlib import Path

import msgspec
from msgspec.structs import replace

from broker.common.deploy.messages import Reload
from broker.common.deploy.service import LOAD_RECORD_FILE
from broker.common.errors import MalformedMessageError
from broker.common.runtime.files import ensure_private_directory, replace_file_without_fsync
from broker.wire.json_files import decode_json
from workers.renewal.services import trust_changes


class LoadRecord(msgspec.Struct, frozen=True):
    """What a service has loaded, and which of its units the next deployment may start.

    `DeployRequest` and `DeployResult` describe the fields. `trust` is None if it is not known.
    `edits_copies` means that the service's command changes or moves the files.
    `keeps_trust_files` means that its last run left the CA and CRL files as they were.
    `crashes` counts the consecutive reloads and starts that a unit has not survived.
    `crl_digest` identifies the CRL of the last reload.
    `pid` is the main process of the container when it was last seen, during the boot `boot_id`.
    `owes_reload` means that the last deployment left the reload to a command.
    """

    trust: trust_changes.TrustSummary | None = None
    is_adding: bool = False
    reloaded: tuple[str, ...] = ()
    broken: tuple[str, ...] = ()
    edits_copies: bool = False
    watched: Reload | None = None
    crashes: int = 0
    keeps_trust_files: bool = False
    crl_digest: str = ""
    is_missing: bool = False
    pid: int = 0
    boot_id: str = ""
    successor: str = ""
    owes_reload: bool = False


class LoadRecordFile:
    """The record in a service's directory. A missing or damaged one reads as empty."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / LOAD_RECORD_FILE

    def read(self) -> LoadRecord:
        try:
            return decode_json(self.path.read_bytes(), LoadRecord)
        except OSError, MalformedMessageError:
            return LoadRecord()

    def update(self, **changes: object) -> None:
        before = self.read()
        if (record := replace(before, **changes)) != before:
            ensure_private_directory(self.path.parent)
            replace_file_without_fsync(self.path, msgspec.json.encode(record))
