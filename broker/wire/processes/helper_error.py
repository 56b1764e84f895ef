"""The error of a one-shot process, which the CLI or the broker has started."""

from broker.common.errors import ErrorCode, InternalError, MeshError, map_error_codes_to_classes
from broker.wire.base import Body
from broker.wire.command_spans import Commands, Marked


class HelperProcessErrorOutput(Body, frozen=True):
    """What a helper process prints instead of a result: the fields of `MeshError.to_dict`.

    A helper is never older than its caller, so a text without spans has no commands.
    """

    code: str
    detail: str
    hint: str = ""
    already: bool = False
    reason: str = ""
    detail_commands: Commands = ()
    hint_commands: Commands = ()

    marked_detail = Marked("detail")
    marked_hint = Marked("hint")

    def to_exception(self) -> MeshError:
        """Convert this to the `MeshError` subclass for its code."""
        try:
            error_class = map_error_codes_to_classes()[ErrorCode(self.code)]
            return error_class(
                self.marked_detail, hint=self.marked_hint, already=self.already, reason=self.reason
            )
        except ValueError, KeyError:
            return InternalError(f"{self.code}: {self.detail}", hint=self.marked_hint)
