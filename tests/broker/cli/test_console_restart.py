"""A command that arrives while supervisord restarts the console."""

import socket
from unittest.mock import Mock

import pytest

from broker.cli.api import client
from broker.common.errors import UnavailableError


def test_client_waits_for_the_console_only_while_supervisord_runs(home, monkeypatch):
    api = client.APIClient(home / "api.sock", 30_000, UnavailableError("down"))
    api.supervisor_socket = home / "supervisor.sock"
    with socket.socket(socket.AF_UNIX) as supervisord, socket.socket(socket.AF_UNIX) as console:

        def start_console(_pause_s):
            console.bind(str(home / "api.sock"))
            console.listen()

        monkeypatch.setattr(client, "threading", Mock(Event=lambda: Mock(wait=start_console)))
        supervisord.bind(str(api.supervisor_socket))
        with pytest.raises((FileNotFoundError, ConnectionRefusedError)):
            api.connect(30)
        supervisord.listen()
        with api.connect(30) as connection:
            assert connection.getpeername() == str(home / "api.sock")
