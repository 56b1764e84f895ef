"""`join` offers to start the node to a person, and never holds up or misreads a script."""

import os
import pty
import socket
import sys
from types import SimpleNamespace

import click
import pytest

from broker.cli.commands import start_offer
from broker.cli.context import CLIContext
from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.node.init_options import LOCAL
from tests.support.polling import PATIENCE_S, eventually


@pytest.fixture
def keyboard(monkeypatch):
    """The other end of the terminal on a host with a systemd unit."""
    ours, theirs = pty.openpty()
    monkeypatch.setattr(start_offer.control, "find_installed_systemd_unit", lambda _: "unit")
    monkeypatch.setattr(start_offer, "UNEXPECTED_TIMEOUT_S", PATIENCE_S)
    with os.fdopen(ours, "r+b", buffering=0) as keys, os.fdopen(theirs) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        yield keys


@pytest.fixture
def ctx(tmp_path):
    paths = SimpleNamespace(timer=tmp_path / "timer")
    return SimpleNamespace(is_interactive=True, yes=False, json=False, home=tmp_path, paths=paths)


@pytest.fixture
def ask(ctx, keyboard, monkeypatch):
    """Return the decision and whether a question was shown. `typed` is the answer to that."""

    def run(typed=b"", *, is_piped=False):
        shown = []

        def show(text, **_):
            shown.append(text)
            keyboard.write(typed)

        monkeypatch.setattr(sys.stdout, "isatty", lambda: not is_piped)
        monkeypatch.setattr(start_offer.click, "echo", show)
        return start_offer.ask_if_watched(ctx), bool(shown)

    return run


@pytest.mark.parametrize(("typed", "starts"), [(b"\n", True), (b"Y\n", True), (b"no\n", False)])
def test_answer_decides(ask, typed, starts):
    assert ask(typed) == (starts, True)


def test_silence_declines(ask, monkeypatch):
    monkeypatch.setattr(start_offer, "UNEXPECTED_TIMEOUT_S", 0.01)
    assert ask() == (False, True)


def test_next_line_of_a_script_is_left_unread(ask, keyboard):
    keyboard.write(b"certmesh up\n")
    eventually(lambda: keyboard.read(100))  # its echo
    assert ask(b"\n") == (False, False)
    assert sys.stdin.readline() == "certmesh up\n"


@pytest.mark.parametrize("option", [{"yes": True}, {"json": True}, {"is_interactive": False}])
def test_scripts_are_not_asked(ask, ctx, option):
    vars(ctx).update(option)
    assert ask(b"\n") == (False, False)


def test_captured_output_means_a_script(ask):
    assert ask(b"\n", is_piped=True) == (False, False)


def test_background_job_is_not_asked(ask, monkeypatch):
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + 1)
    assert ask(b"\n") == (False, False)


def test_timer_member_keeps_its_timer(ask, ctx):
    ctx.paths.timer.touch()
    assert ask(b"\n") == (False, False)


def test_host_without_a_unit_is_not_asked(ask, monkeypatch):
    monkeypatch.setattr(start_offer.control, "find_installed_systemd_unit", lambda _: None)
    assert ask(b"\n") == (False, False)


@pytest.mark.long
def test_busy_port_is_named_and_the_mesh_is_kept(home, certmesh, monkeypatch):
    monkeypatch.setattr(start_offer, "ask", lambda _: True)
    monkeypatch.setattr(CLIContext, "is_interactive", True)
    monkeypatch.setattr(click, "prompt", lambda *_, default, **__: default)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        done = certmesh("init", "home", *LOCAL, "--enroll-port", str(port))
    assert (done.status, "passphrase" in done.out) == (Exit.ATTENTION, True)
    assert f"127.0.0.1:{port}" in done.err
    assert (home / "ledger.db").exists()
