"""Makes supervisord run preloaded programs in its forks, and report how they share its heap."""

import contextlib
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from supervisor.options import ServerOptions

from broker.common.runtime import last_tick, locks
from broker.common.runtime.heap_sharing import RPC_NAMESPACE, HeapSharing
from workers.shared import activation
from workers.shared.supervisord import child, heap
from workers.shared.supervisord.log_follower import LogFollower
from workers.shared.supervisord.preload import PreloadedPrograms


@dataclass
class RPCInterface:
    """The XML-RPC methods that certmesh adds to supervisord's."""

    sharing: HeapSharing

    def get_heap_sharing(self) -> str:
        """Return how the programs share the heap, for `certmesh doctor`."""
        return self.sharing.value


class PreloadingServerOptions(ServerOptions):  # type: ignore[misc]  # supervisor has no types
    """Stock supervisord options, with the final exec of a child replaced."""

    def __init__(
        self,
        preloaded: PreloadedPrograms,
        sharing: HeapSharing,
        log_follower: LogFollower | None = None,
    ) -> None:
        super().__init__()
        self._log_follower = log_follower
        self._preloaded = preloaded
        self._interface = RPCInterface(sharing)
        self._has_forked = self._is_preload_current = self._is_preload_checked = False
        self._has_socket = activation.has_socket()

    def make_http_servers(self, supervisord: object) -> object:
        """Serve `RPCInterface` beside the configured interfaces, unless another supervisord does.

        A stock supervisord links its socket before it listens. Without the lock, a second one that
        starts in between takes the socket for stale and replaces it, and both run.
        """
        self.rpcinterface_factories.append((RPC_NAMESPACE, lambda _: self._interface, {}))
        directories = {Path(one["file"]).parent for one in self.server_configs if "file" in one}
        with contextlib.ExitStack() as held:
            for directory in directories:
                held.enter_context(locks.lock_directory(directory))
            return super().make_http_servers(supervisord)

    @contextlib.contextmanager
    def checking_preload_once(self) -> Iterator[None]:
        """Check the preloaded files once for all the programs that the block starts."""
        self._is_preload_current = self._preloaded.is_current()
        self._is_preload_checked = True
        try:
            yield
        finally:
            self._is_preload_checked = False

    def fork(self) -> int:
        """Do the work that would make every child copy pages, then fork."""
        if not self._is_preload_checked:
            self._is_preload_current = self._preloaded.is_current()
        sharing = self._interface.sharing
        if not self._is_preload_current and sharing is HeapSharing.ACTIVE:
            self._interface.sharing = HeapSharing.OUTDATED
        if not self._has_forked:
            self._has_forked = True
            heap.fill_gaps(sharing)  # not earlier: reading the configuration leaves new gaps
            if self._log_follower is not None:
                self._log_follower.start(self.minfds)
        return self._fork_stoppable_child()

    def _fork_stoppable_child(self) -> int:
        """Fork a child that SIGTERM ends from its first instant.

        A stock child has supervisord's handler and process group at first. It misses a signal that
        is sent then, and is killed only after `stopwaitsecs`.
        """
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            pid = int(super().fork())
            if pid == 0:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            else:
                with contextlib.suppress(OSError):  # the child has done it, and called exec
                    os.setpgid(pid, pid)
            return pid
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def close_fd(self, fd: int) -> None:
        """Keep systemd's socket open in a child, until `execve` knows which program it is."""
        if not (self._has_socket and fd == activation.DESCRIPTOR):
            super().close_fd(fd)

    def execve(self, filename: str, argv: list[str], env: dict[str, str]) -> None:
        """Run a preloaded program in this forked process, or fall back to exec."""
        module = child.parse_python_dash_m_module_name(filename, argv)
        if self._has_socket and module == "workers.gateway":
            env = {**env, "LISTEN_PID": str(os.getpid())}
        elif self._has_socket:
            os.close(activation.DESCRIPTOR)
        is_preloaded = self._is_preload_current and module in self._preloaded.programs
        if is_preloaded and child.has_same_python_env(env):
            if module != "broker":
                last_tick.shared_page.unmap()
            child.run_in_process(module, argv, env)
        super().execve(filename, argv, env)
