"""The record of each site, which is a server name and a port: must it refuse revoked clients?

The renewal worker keeps one file of records for each service, and one for `[check] sites`.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Literal

import msgspec

from broker.common.errors import MalformedMessageError
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.wire.json_files import decode_json

SITES_FILE = "sites.json"

Result = Literal[
    "untested",
    "skipped",
    "unreachable",
    "enforced",
    "outdated",
    "admits_revoked",
    "public",
    "same_error",
    "refuses_valid",
    "no_verdict",
]
FAILURES: dict[Result, str] = {
    "admits_revoked": "admits revoked clients",
    "public": "asks for no client certificate",
    "outdated": "has an outdated CRL, so it may admit revoked clients",
    "same_error": "answers / with the same error for valid and revoked clients",
    "refuses_valid": "refuses valid clients, such as this host",
    "no_verdict": "fails or refuses without a verdict from the revocation check",
}
"""The results that are a fault of a required site, worst first."""
DESCRIPTIONS: dict[Result, str] = {
    "untested": "has not been tested since it last changed",
    "skipped": "is not tested, because refused clients can make MariaDB block this host",
    "unreachable": "cannot be tested, because it does not answer",
    "enforced": "refuses revoked clients",
    **FAILURES,
}


class Site(msgspec.Struct, frozen=True):
    """What is required of a site, and what its last test showed.

    Attributes:
        name: The SNI name, or "" for clients that send none.
        is_probed: The service's certificate and probes still have this name and port.
        address: The probe target that gave the result.
        stale_at: From this time on, the next test is overdue and a pass no longer counts.
        is_only_stated: `--require-crl-test` requires it, and it has yet to refuse a revoked client.
    """

    name: str
    port: int
    is_required: bool = False
    is_probed: bool = True
    result: Result = "untested"
    address: str = ""
    tested_at: int = 0
    stale_at: int = 0
    is_only_stated: bool = False

    @property
    def label(self) -> str:
        return f"{self.name}:{self.port}"

    @property
    def has_fault(self) -> bool:
        return self.is_required and (self.result in FAILURES or not self.is_probed)

    @property
    def is_silent(self) -> bool:
        """Whether it is required and does not answer, which counts like a stopped service."""
        return self.is_required and self.result == "unreachable"

    def is_among(self, choices: Collection[str]) -> bool:
        """Return whether one of the operator's choices, PORT or NAME:PORT, means this site."""
        return self.label in choices or str(self.port) in choices

    def is_overdue(self, now: int) -> bool:
        return self.result == "enforced" and not self.tested_at <= now < self.stale_at


def read_sites(directory: Path) -> tuple[Site, ...] | None:
    """Return the records in a directory, or None if their file is missing or corrupt."""
    try:
        raw = read_file_in_untrusted_directory(directory.resolve(), SITES_FILE)
        return decode_json(raw, tuple[Site, ...])
    except OSError, MalformedMessageError:
        return None
