"""Draw QR codes with text, two modules per character."""

QUIET_ZONE_MODULES = 4
BLACK_ON_WHITE = "\x1b[38;5;16;48;5;231m"
"""Themes change the first 16 colors of the palette, but not these."""
RESET = "\x1b[0m"
PLAIN_NOTE = "Without color, this code needs a dark background."
ANDROID_NOTE = "on Android 17 or later, the browser needs the Nearby devices permission"
"""It belongs beside a link into the LAN, because without the permission no page loads."""

_BLOCKS = {(False, False): " ", (True, False): "▀", (False, True): "▄", (True, True): "█"}


def render(text: str, *, color: bool) -> str:
    """Return the lines of a QR code that is dark on light, as scanners expect.

    With color, that holds on any background. Without it, the characters draw the light modules.
    """
    import segno  # noqa: PLC0415 (needed only for QR codes)

    code = segno.make(text, error="l", micro=False)
    dark = [list(map(bool, row)) for row in code.matrix_iter(border=QUIET_ZONE_MODULES)]
    dark.append([False] * len(dark[0]))  # the number of rows is always odd
    inked = dark if color else [[not module for module in row] for row in dark]
    lines = [
        "".join(_BLOCKS[pair] for pair in zip(upper, lower, strict=True))
        for upper, lower in zip(inked[::2], inked[1::2], strict=True)
    ]
    if color:
        return "\n".join(BLACK_ON_WHITE + line + RESET for line in lines)
    return "\n".join((*lines, PLAIN_NOTE))
