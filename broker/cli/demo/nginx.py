"""Run nginx, if installed, on demo node `node-c` to check that it picks up renewals."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import broker
from broker.cli.demo.checks import poll_until
from broker.cli.demo.node import DemoNode, build_clean_environment
from broker.cli.demo.tls import TLSEndpoint
from broker.cli.node.system_tools import build_executable_search_path

PORT = 18444
HOOK = "reload-nginx"
CHECKOUT = Path(broker.__file__).parents[1]
LOCAL_SBIN_DIR = CHECKOUT / ".services/usr/sbin"
"""Where `make services` installs nginx on hosts that do not have it."""

START_TIMEOUT_S = 10.0
TEMP_PATH_KINDS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def find_executable() -> str | None:
    """Return the path of the nginx executable, or None if it is not installed."""
    return shutil.which(
        "nginx", path=f"{build_executable_search_path()}{os.pathsep}{LOCAL_SBIN_DIR}"
    )


def endpoint(node: DemoNode) -> TLSEndpoint:
    """Return the endpoint that nginx listens on."""
    return TLSEndpoint(node.address, PORT, node.server_name)


def start(home: Path, node: DemoNode) -> None:
    """Start nginx with the node's live certificate, requiring a mesh client certificate."""
    executable = find_executable()
    assert executable is not None
    configuration = _get_config_path(home)
    configuration.write_text(_render_config(home, node))
    with (node.home / "log" / "nginx.log").open("ab") as log:
        subprocess.Popen(  # noqa: S603 (the locally installed nginx)
            (executable, "-c", str(configuration), "-g", "daemon off;"),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=build_clean_environment(),
        )
    poll_until(
        "nginx on node-c running",
        _get_pid_file_path(home).exists,
        START_TIMEOUT_S,
        log=node.get_log_path("nginx"),
    )


def build_reload_command(home: Path) -> tuple[str, ...]:
    """Return the command that makes nginx reload its certificate."""
    executable = find_executable()
    assert executable is not None
    return (executable, "-c", str(_get_config_path(home)), "-s", "reload")


def stop_nginx(home: Path) -> None:
    """Stop the nginx started for the demo in `home`. Never signal any other process."""
    try:
        pid = int(_get_pid_file_path(home).read_text())
        cmdline = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError, ValueError:
        return
    if os.fsencode(_get_config_path(home)) in cmdline:
        os.kill(pid, signal.SIGTERM)


def _render_config(home: Path, node: DemoNode) -> str:
    temporary = "".join(f"    {kind}_temp_path {home}/nginx-{kind};\n" for kind in TEMP_PATH_KINDS)
    return f"""\
pid {_get_pid_file_path(home)};
error_log stderr;
worker_processes 1;
events {{}}
http {{
    access_log off;
{temporary}
    server {{
        listen {node.address}:{PORT} ssl;
        ssl_certificate        {node.live_certificate_dir}/fullchain.pem;
        ssl_certificate_key    {node.live_certificate_dir}/key.pem;
        ssl_protocols          TLSv1.3;
        ssl_client_certificate {node.live_certificate_dir}/chain.pem;
        ssl_verify_client      on;
        ssl_verify_depth       2;
        return 200 "hello from nginx\\n";
    }}
}}
"""


def _get_config_path(home: Path) -> Path:
    return home / "nginx.conf"


def _get_pid_file_path(home: Path) -> Path:
    return home / "nginx.pid"
