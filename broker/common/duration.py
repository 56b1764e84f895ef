"""Parse and format durations, in settings syntax (`90s`, `30d`) and for display."""

import re

MINUTE_S = 60
HOUR_S = 3_600
DAY_S = 86_400
_UNITS = ((DAY_S, "d"), (HOUR_S, "h"), (MINUTE_S, "m"), (1, "s"))
_UNITS_MS = {"ms": 1} | {unit: size * 1000 for size, unit in _UNITS}
_DURATION_PATTERN = re.compile(r"(\d{1,9}(?:\.\d{1,3})?)(ms|s|m|h|d)")


class Duration(int):
    """A duration in milliseconds. A unit is always required when parsing."""

    @classmethod
    def parse(cls, text: str) -> Duration:
        """Parse a number with a unit, such as `30d` or `250ms`, or raise `ValueError`."""
        match = _DURATION_PATTERN.fullmatch(text.strip())
        if match is None:
            raise ValueError(
                f'invalid duration "{text}": expected a number followed by ms, s, m, h or d'
            )
        return cls(float(match[1]) * _UNITS_MS[match[2]])

    @property
    def ms(self) -> int:
        """The duration in whole milliseconds."""
        return int(self)

    @property
    def s(self) -> int:
        """Whole seconds, rounded up so that a positive duration never becomes zero."""
        return -(-int(self) // 1000)

    @property
    def seconds(self) -> float:
        """The duration in fractional seconds, for library timeouts."""
        return int(self) / 1000


def format_duration_exact(milliseconds: int) -> str:
    """Format a duration exactly, in settings syntax: `250ms`, `90s`, `12h`, `30d`."""
    for size, unit in _UNITS:
        if milliseconds and milliseconds % (size * 1000) == 0:
            return f"{milliseconds // (size * 1000)}{unit}"
    return f"{milliseconds}ms" if milliseconds else "0s"


def format_duration_floor(seconds: int) -> str:
    """Format a duration in settings syntax, rounded down."""
    for size, unit in _UNITS:
        if seconds >= 2 * size or (seconds >= size and seconds % size == 0):
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def format_duration_ceil(seconds: int) -> str:
    """Format a duration in settings syntax, rounded up."""
    size, unit = _choose_display_unit(seconds)
    return f"{-(-seconds // size)}{unit}"


def round_seconds_up_to_display_unit(seconds: int) -> int:
    """Round seconds up to the value that `format_duration_ceil` displays."""
    size, _ = _choose_display_unit(seconds)
    return -(-seconds // size) * size


def _choose_display_unit(seconds: int) -> tuple[int, str]:
    return next(((size, unit) for size, unit in _UNITS if seconds >= 2 * size), (1, "s"))


def format_duration(seconds: float) -> str:
    """Format a duration for display, in one unit: `51 s`, `14 min`, `36 h`, `29 d`."""
    total_s = max(0, int(seconds))
    for size, unit in ((DAY_S, "d"), (HOUR_S, "h"), (MINUTE_S, "min")):
        if total_s >= 2 * size:
            return f"{total_s // size} {unit}"
    return f"{total_s} s"


def format_age(at: int | None, now: int) -> str:
    """Format the time since `at`: `now`, `4 s ago`, or `-` if `at` is None."""
    if at is None:
        return "-"
    return "now" if now - at < 2 else f"{format_duration(now - at)} ago"  # noqa: PLR2004 (one heartbeat)


def format_time_left(not_after: int | None, now: int) -> str:
    """Format a certificate's remaining validity: `29 d left`, `expired 2 d ago` or `none`."""
    if not_after is None:
        return "none"
    return (
        f"{format_duration(not_after - now)} left"
        if not_after >= now
        else f"expired {format_age(not_after, now)}"
    )


def format_due_in(at: int | None, now: int) -> str:
    """Format the time until `at`: a duration, `due` if it has passed, or `-` if unknown."""
    if at is None:
        return "-"
    return format_duration(at - now) if at > now else "due"
