"""Read whether this machine was a held copy of a key holder when its broker last ran."""

import msgspec

from broker.common.runtime.paths import Paths


class _TwinRecord(msgspec.Struct, frozen=True):
    hold: dict[str, object] | None = None


def is_stored(paths: Paths) -> bool:
    """An unreadable record counts as a hold, as it does for the broker."""
    try:
        record = msgspec.json.decode(paths.locations.read_bytes(), type=_TwinRecord)
    except FileNotFoundError:
        return False
    except OSError, msgspec.DecodeError:
        return True
    return record.hold is not None
