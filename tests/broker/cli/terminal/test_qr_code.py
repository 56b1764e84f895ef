"""A scanner reads the QR code as a terminal would show it."""

import io
import re
import subprocess

import pytest

from broker.cli.terminal import qr_code
from broker.cli.terminal.output import Screen
from tests.support.services.third_party_programs import find_program_or_skip_test

URL = "http://10.77.0.1:7650/3q0hXc7Tn0Vd2x5mKZ8wLg/"
BLACK = 0
WHITE = 255
PALETTE = {"16": BLACK, "231": WHITE}
SCALE = 6


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def _color_terminal(monkeypatch):
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm-256color")


def draw(out, color="auto"):
    Screen(json=False, quiet=False, color=color).draw_qr(URL, out)
    return out.getvalue()


def scan(output, background, directory):
    """Paint the output on a terminal with that background, and return what zbarimg reads."""
    rows = []
    for line in ("", *output.replace(qr_code.PLAIN_NOTE, "").splitlines(), ""):
        colors = re.fullmatch(r"\x1b\[38;5;(\d+);48;5;(\d+)m(.*)\x1b\[0m", line)
        ink = PALETTE[colors[1]] if colors else WHITE - background
        paper = PALETTE[colors[2]] if colors else background
        for inked in ("█▀", "█▄"):
            row = [ink if cell in inked else paper for cell in (colors[3] if colors else line)]
            rows.append(bytes([background] * 4 + row).ljust(80, bytes([background])))
    pixels = b"".join(bytes(p for p in row for _ in range(SCALE)) * SCALE for row in rows)
    image = directory / "screen.pgm"
    image.write_bytes(f"P5 {80 * SCALE} {len(rows) * SCALE} 255\n".encode() + pixels)
    command = (find_program_or_skip_test("zbarimg"), "-q", "--raw", "--nodbus", image)
    return subprocess.run(command, check=False, capture_output=True, text=True).stdout.strip()


@pytest.mark.parametrize("background", [BLACK, WHITE])
def test_code_on_a_terminal_is_readable_on_any_background(background, tmp_path):
    assert scan(draw(Terminal()), background, tmp_path) == URL


def test_code_in_a_pipe_has_color_only_on_request(tmp_path):
    plain = draw(io.StringIO())
    assert "\x1b" not in plain
    assert qr_code.PLAIN_NOTE in plain
    assert scan(plain, BLACK, tmp_path) == URL
    assert scan(draw(io.StringIO(), "always"), WHITE, tmp_path) == URL


def test_code_respects_a_refusal_of_color(monkeypatch):
    plain = draw(io.StringIO())
    assert draw(Terminal(), "never") == plain
    monkeypatch.setenv("NO_COLOR", "1")
    assert draw(Terminal()) == plain
