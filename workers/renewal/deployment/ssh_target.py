"""The running sshd, as a target of the deployment driver."""

from collections.abc import Callable, Sequence

from broker.common.certfiles.ssh import parse_certificate
from broker.common.errors import MeshError
from broker.common.host import openssh, sshd, sshd_usage
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.console_api import HookRun
from workers.renewal.deployment.records import Observation
from workers.renewal.outcomes import ProbeResult


class SSHTarget:
    """One attempt to have sshd serve the installed host certificate.

    A reload that must be left to a person is no failure of the certificate. It shows in the probe,
    and the new certificate stays installed for that reload.

    Attributes:
        hint: What to do if sshd does not serve the certificate.
        previous_serial: The certificate that sshd served until the reload, or "".
        was_reloaded: Whether sshd was told to reload, after which it may be another process.
    """

    is_reload_skipped = False

    def __init__(
        self,
        server: openssh.SSHServer,
        daemon: sshd.Daemon | None,
        certificate: str,
        previous: str,
        wait: Callable[[int], None],
    ) -> None:
        self._server = server
        self._daemon = daemon
        self._wait = wait
        self._certificate = certificate
        self._previous = previous
        self._endpoint = _choose_endpoint(server, daemon)
        self._is_served = False
        self._problem = ""
        self.hint = openssh.ENABLE_HINT.text
        self.serial = _read_serial(certificate)
        self.previous_serial = ""
        self.was_reloaded = False

    def is_served(self) -> bool:
        return sshd.serves(self._endpoint, self._certificate)

    def reload(self) -> Sequence[HookRun]:
        # Before OpenSSH 9.8, sshd reads the certificate for every connection.
        self._is_served = self.is_served()
        if not self._is_served:
            self._problem = self._try_reload()
        return ()

    def _try_reload(self) -> str:
        """Reload sshd if that is safe. Return what prevented it, or ""."""
        daemon = self._daemon
        endpoint = self._endpoint
        if daemon is None or not sshd.answers(endpoint):
            self.hint = f"check that it runs, then: {openssh.ENABLE_HINT.text}"
            return f"sshd does not answer on {endpoint}"
        # A reload would apply someone's unfinished edit, and a restart might not come back.
        files = sshd_usage.read_config(daemon)
        for path in sshd_usage.list_unloaded_changes(self._server, daemon, files):
            self.hint = f"review the change in {path}, then: {daemon.reload_command}"
            return self._mismatch
        if self._previous not in {"", self._certificate} and sshd.serves(endpoint, self._previous):
            self.previous_serial = _read_serial(self._previous)
        self.was_reloaded = True
        try:
            sshd.reload(daemon)
        except MeshError as error:
            self.hint = error.hint or openssh.ENABLE_HINT.text
            return f"{self._mismatch}: {error.detail}"
        return ""

    def observe(self, failures: Sequence[HookRun]) -> Observation:
        return Observation(failures, self._probe(), is_last=True, fallback=self.previous_serial)

    def _probe(self) -> Sequence[ProbeResult]:
        name = str(self._endpoint)
        serial = self.serial
        if not self._is_served and not self._problem:
            self._is_served = not sshd.wait_for(
                [self._endpoint], lambda at: sshd.serves(at, self._certificate), self._wait
            )
        if self._is_served:
            return [ProbeResult(name, serial, serial)]
        is_broken = not self._problem and not (
            self.previous_serial and sshd.serves(self._endpoint, self._previous)
        )
        description = self._problem or self._mismatch
        return [ProbeResult(name, "", serial, rollback_helps=is_broken, description=description)]

    def roll_back(self, cause: str) -> tuple[str, str]:  # noqa: ARG002 (the protocol)
        openssh.write_if_changed(openssh.HOST_CERTIFICATE, f"{self._previous}\n".encode())
        log(EventName.CERTIFICATE_ROLLED_BACK, host="ssh", serial=self.previous_serial)
        assert self._daemon is not None
        try:
            sshd.reload(sshd.find(self._server.pid_file) or self._daemon)
        except MeshError as error:
            return self.previous_serial, f"after the rollback, {error.detail}"
        return self.previous_serial, ""

    def finish(self) -> str:
        return ""

    @property
    def _mismatch(self) -> str:
        return f"sshd on {self._endpoint} does not serve the current certificate"


def _choose_endpoint(server: openssh.SSHServer, daemon: sshd.Daemon | None) -> sshd.Endpoint:
    """Return where root found sshd, unless its socket unit now listens on another port."""
    sockets = daemon.sockets if daemon is not None else ()
    if sockets and all(socket.port != server.port for socket in sockets):
        return sockets[0].to_local()
    return sshd.Endpoint(server.address, server.port)


def _read_serial(certificate: str) -> str:
    parsed = parse_certificate(certificate)
    return parsed.serial if parsed is not None else ""
