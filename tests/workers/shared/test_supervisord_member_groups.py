"""A plain member's supervisord does not start the key holders' programs, but can add them."""

import subprocess
from pathlib import Path

import pytest

from broker.cli.node.supervisor import Supervisor
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.sections import Settings
from tests.support.polling import eventually

CONFIGURATION = """
[supervisord]
logfile=%(here)s/supervisord.log
pidfile=%(here)s/supervisord.pid
[unix_http_server]
file={socket}
[rpcinterface:supervisor]
supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface
[program:heartbeat]
command=cat
[program:approval]
command=cat
"""


@pytest.mark.long
@pytest.mark.parametrize("has_ca_key", [False, True])
def test_key_holder_program_starts_only_with_a_ca_key_or_when_it_is_added(
    home: Path, *, has_ca_key: bool
) -> None:
    def list_groups() -> set[str]:
        return {program.group for program in supervisor.list_programs() or ()}

    paths = resolve_node_paths(home / "certmesh.toml", Settings())
    for directory in (paths.run, paths.membership.parent, *[paths.authority] * has_ca_key):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    paths.settings.touch(0o600)
    paths.membership.touch()
    paths.supervisord.write_text(CONFIGURATION.format(socket=paths.supervisor_socket))
    supervisor = Supervisor(paths)
    with subprocess.Popen(supervisor.build_foreground_command(), stdout=subprocess.DEVNULL) as run:
        try:
            eventually(list_groups, within_s=60)
            assert list_groups() == ({"heartbeat", "approval"} if has_ca_key else {"heartbeat"})
            if not has_ca_key:
                supervisor._call_xmlrpc("supervisor.addProcessGroup", "approval")
                assert list_groups() == {"heartbeat", "approval"}
        finally:
            run.terminate()
