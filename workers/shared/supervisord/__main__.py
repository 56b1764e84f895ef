"""`python -P -m workers.shared.supervisord [-n] -c FILE`: supervisord for one node.

It accepts the same configuration and options as stock supervisord. Programs other than certmesh's
own are started with a normal exec. So are all programs once the code on disk differs from the
preloaded code.
"""

import signal
import sys

from supervisor import supervisord
from supervisor.options import ServerOptions

from workers.shared.supervisord.child import (
    has_same_python_env,
    parse_python_dash_m_module_name,
    run_in_process,
)
from workers.shared.supervisord.preload import (
    PreloadedPrograms,
    freeze_heap_before_fork,
    read_config_file_named_in_argv,
)


def main() -> None:
    """Preload the programs' modules, then run supervisord."""
    # In a container this is PID 1, which would ignore the signal until supervisord has started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    preloaded = PreloadedPrograms.load(read_config_file_named_in_argv(sys.argv))

    class PreloadingServerOptions(ServerOptions):  # type: ignore[misc]  # supervisor has no types
        """Stock supervisord options, with the final exec of a child replaced."""

        def execve(self, filename: str, argv: list[str], env: dict[str, str]) -> None:
            """Run a preloaded program in this forked process, or fall back to exec."""
            module = parse_python_dash_m_module_name(filename, argv)
            if module in preloaded.programs and has_same_python_env(env) and preloaded.is_current():
                run_in_process(module, argv, env)
            super().execve(filename, argv, env)

    supervisord.ServerOptions = PreloadingServerOptions
    freeze_heap_before_fork()
    supervisord.main()


if __name__ == "__main__":
    main()
