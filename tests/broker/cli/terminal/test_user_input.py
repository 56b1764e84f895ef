"""Commands treat empty files, huge files and `-` on a terminal alike."""

import os
import select
import termios
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from broker.cli.terminal import prompt, user_input
from broker.common.runtime.exit_codes import Exit
from tests.support.cli.cli_runner import Certmesh


@pytest.mark.parametrize(("size_bytes", "cause"), [(0, "is empty"), (64 << 20, "er than")])
@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("backup verify FILE --kit-file FILE", Exit.USAGE),
        ("drill restore --kit-file FILE", Exit.USAGE),
        ("ca renew --passphrase-file FILE", Exit.USAGE),
        ("cert inspect FILE", Exit.REFUSED),
        ("cert revoke FILE", Exit.REFUSED),
        ("cert needs-renewal FILE", 255),
    ],
)
@pytest.mark.usefixtures("member_home")
def test_empty_or_huge_file_is_refused(
    certmesh: Certmesh, tmp_path: Path, command: str, status: int, size_bytes: int, cause: str
) -> None:
    file = tmp_path / "input"
    file.touch(0o600)
    os.truncate(file, size_bytes)
    result = certmesh(*command.replace("FILE", str(file)).split(), "--json")
    assert result.status == status
    assert cause in result.body["detail"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_kit_with_only_a_byte_order_mark_is_refused(certmesh: Certmesh, encoding: str) -> None:
    result = certmesh("backup", "verify", __file__, "--kit-file", "-", typed="".encode(encoding))
    assert result.status == Exit.USAGE


@pytest.fixture
def keyboard(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The user's end of a terminal on stdin, whose mode the test must leave unchanged."""
    outer, inner = os.openpty()
    with os.fdopen(outer), os.fdopen(inner) as terminal:
        mode = termios.tcgetattr(terminal)
        monkeypatch.setattr("sys.stdin", terminal)
        yield outer
        assert termios.tcgetattr(terminal) == mode


@pytest.fixture
def answers(keyboard: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bytes]]:
    """What the user types at each prompt. All of it must be asked for, and none echoed."""
    pending: list[bytes] = []

    def answer(question: str = "", **_: object) -> None:
        if question:
            os.write(keyboard, pending.pop(0))

    monkeypatch.setattr("click.echo", answer)
    yield pending
    assert pending == []
    assert select.select([keyboard], [], [], 0)[0] == []


def test_secret_on_terminal_is_prompted_for(answers: list[bytes]) -> None:
    answers.append(b"correct horse\n")
    assert prompt.read_secret_from_file_or_stdin("-") == "correct horse"


def test_new_secret_on_terminal_must_be_repeated(answers: list[bytes]) -> None:
    answers += [b"horse\n", b"house\n", b"horse\n", b"horse\n"]
    with pytest.raises(click.UsageError):
        prompt.read_secret_from_file_or_stdin("-", is_new=True)
    assert prompt.read_secret_from_file_or_stdin("-", is_new=True) == "horse"


def test_secrets_piped_through_terminal_are_read_once_each(keyboard: int) -> None:
    os.write(keyboard, b"old\nnew\n")
    assert prompt.read_secret_from_file_or_stdin("-") == "old"
    assert prompt.read_secret_from_file_or_stdin("-", is_new=True) == "new"


def test_file_pasted_on_terminal_ends_at_ctrl_d(answers: list[bytes]) -> None:
    answers.append(b"one\ntwo\n\x04")
    assert user_input.read_bytes("-", 1024) == b"one\ntwo\n"
