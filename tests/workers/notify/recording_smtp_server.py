"""A minimal SMTP server on loopback that records the mail it receives."""

import base64
import socketserver
import ssl
import tempfile
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self, override

from tests.support.polling import PATIENCE_S
from tests.support.workers.small_ca import SmallCA


def make_server_tls_context(ca: SmallCA, host: str = "mail") -> ssl.SSLContext:
    """Return a TLS context with a certificate of `ca` for 127.0.0.1."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    fullchain, key = ca.issue_server_chain_and_key(host)
    with tempfile.TemporaryDirectory() as directory:
        cert_path, key_path = Path(directory, "cert.pem"), Path(directory, "key.pem")
        cert_path.write_bytes(fullchain)
        key_path.write_bytes(key)
        context.load_cert_chain(cert_path, key_path)
    return context


@dataclass
class ReceivedMail:
    """A received email. `secure` is whether it arrived over TLS."""

    sender: str
    recipients: list[str]
    text: str
    secure: bool
    login: str


@dataclass
class SMTPServerOptions:
    """Options that control the SMTP server's behavior."""

    starttls: ssl.SSLContext | None = None
    implicit: ssl.SSLContext | None = None
    greeting: bytes = b"220 sink"
    mail: bytes = b"250 ok"
    auth: bytes = b"PLAIN"
    hangs: bool = False
    refused: tuple[str, ...] = ()
    released: threading.Event = field(default_factory=threading.Event)


class RecordingSMTPServer:
    """An SMTP server in a background thread. Use it as a context manager."""

    def __init__(self, **manner: Any) -> None:
        self.manner = SMTPServerOptions(**manner)
        self.mails: list[ReceivedMail] = []
        self.logins: list[str] = []
        self.commands: list[str] = []
        self._server = _SMTPServer(self)
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.manner.released.set()
        self._server.shutdown()
        self._thread.join(PATIENCE_S)
        self._server.server_close()

    @property
    def address(self) -> str:
        """The server's address as `host:port`."""
        return f"127.0.0.1:{self._server.server_address[1]}"

    def _serve(self) -> None:
        self._server.serve_forever(poll_interval=0.01)


class _SMTPServer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    block_on_close = False
    allow_reuse_address = True

    def __init__(self, sink: RecordingSMTPServer) -> None:
        self.sink = sink
        super().__init__(("127.0.0.1", 0), _SMTPSessionHandler)

    @override
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Suppress errors, because tests cause failed handshakes on purpose."""


class _SMTPSessionHandler(socketserver.BaseRequestHandler):
    server: _SMTPServer

    @override
    def handle(self) -> None:
        """Speak SMTP until the client leaves."""
        self.manner = self.server.sink.manner
        self.sender, self.login = "", ""
        self.recipients: list[str] = []
        if self.manner.hangs:
            self.manner.released.wait(30)
            return
        if self.manner.implicit is not None:
            self._start_tls(self.manner.implicit)
        self._send_lines(self.manner.greeting)
        while command_line := self.lines.readline():
            self.server.sink.commands.append(command_line.decode(errors="replace").strip())
            if not self._handle_command(command_line.decode(errors="replace").strip()):
                return

    @override
    def setup(self) -> None:
        self.wire, self.secure = self.request, False
        self.lines = self.request.makefile("rb")

    @override
    def finish(self) -> None:
        self.lines.close()
        self.wire.close()

    def _start_tls(self, context: ssl.SSLContext) -> None:
        self.lines.close()
        self.wire = context.wrap_socket(self.wire, server_side=True)
        self.lines, self.secure = self.wire.makefile("rb"), True

    def _send_lines(self, *lines: bytes) -> None:
        self.wire.sendall(b"".join(line + b"\r\n" for line in lines))

    def _handle_command(self, command_line: str) -> bool:
        command = command_line[:8].upper()
        if command.startswith("EHLO"):
            offers = [b"250-STARTTLS"] if self.manner.starttls and not self.secure else []
            self._send_lines(b"250-sink", *offers, b"250 AUTH " + self.manner.auth)
        elif command == "STARTTLS" and self.manner.starttls:
            self._send_lines(b"220 go")
            self._start_tls(self.manner.starttls)
        elif command.startswith("AUTH "):
            if self.manner.auth == b"LOGIN":
                self.login = f"|{self._read_challenge_answer()}|{self._read_challenge_answer()}"
            elif initial := command_line.split()[2:]:
                self.login = base64.b64decode(initial[0]).decode().replace("\0", "|")
            else:
                self.login = self._read_challenge_answer().replace("\0", "|")
            self.server.sink.logins.append(self.login)
            self._send_lines(b"235 ok")
        elif command.startswith("MAIL FRO"):
            self.sender = command_line[10:]
            self._send_lines(self.manner.mail)
        elif command.startswith("RCPT TO"):
            refused = any(name in command_line for name in self.manner.refused)
            self.recipients += [] if refused else [command_line[8:].strip("<>")]
            self._send_lines(b"550 nobody" if refused else b"250 ok")
        elif command == "DATA":
            self._receive_message_body()
        else:
            self._send_lines(b"221 bye" if command == "QUIT" else b"250 ok")
        return command != "QUIT"

    def _read_challenge_answer(self) -> str:
        self._send_lines(b"334 ")
        return base64.b64decode(self.lines.readline()).decode()

    def _receive_message_body(self) -> None:
        self._send_lines(b"354 go")
        taken: list[str] = []
        while (line := self.lines.readline()) not in {b".\r\n", b""}:
            taken.append(line.decode())
        mail = ReceivedMail(self.sender, self.recipients, "".join(taken), self.secure, self.login)
        self.server.sink.mails.append(mail)
        self._send_lines(b"250 taken")
