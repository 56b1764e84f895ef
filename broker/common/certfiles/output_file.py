"""The formats and files that a guest's certificate is written as.

They are apart from `certificate_formats` so that commands can name them without `cryptography`.
"""

from typing import Literal

import msgspec

from broker.wire.base import RedactedRepr

OutputFormat = Literal["pem", "der", "p7b", "split", "p12"]


class OutputFile(RedactedRepr, msgspec.Struct, frozen=True):
    """A file to write. `suffix` is appended to the output name that the user chose."""

    suffix: str
    content: bytes
    is_secret: bool
