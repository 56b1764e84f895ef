"""One service, as a file declares it."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any


class Kind(StrEnum):
    """The table that has the entry."""

    SITE = "sites"
    GUARD = "guards"
    SERVICE = "services"


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A service whose values have passed the checks of their options, with `[defaults]` applied.

    Attributes:
        names: All the names that it is to have. Empty stands for the default of `cert add`.
        options: What click would pass to `cert add`, or for a guard to `cert guard`, by parameter
            name. It has only what the file gives, and neither the label nor the names.
        locations: `FILE:LINE` by key, and under "" that of the table.
    """

    kind: Kind
    label: str
    names: tuple[str, ...]
    options: Mapping[str, Any]
    locations: Mapping[str, str]

    def locate(self, key: str = "") -> str:
        return self.locations.get(key, self.locations[""])
