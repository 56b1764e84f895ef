"""Tell errors apart without depending on their wording."""

from collections.abc import Callable

from broker.common.errors import MeshError
from broker.wire.reasons import Reason


def has_reason(reason: Reason, *values: object) -> Callable[[BaseException], bool]:
    """Return a `check` for `pytest.raises`: the error has this reason and names these values."""

    def check(error: BaseException) -> bool:
        return (
            isinstance(error, MeshError)
            and error.reason == reason
            and all(str(value) in error.detail for value in values)
        )

    return check
