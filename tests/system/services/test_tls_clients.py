"""Run the client examples in docs/recipes against a service that requires mutual TLS."""

import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import certifi
import pytest

from tests.support.namespaces import needs_mount_namespace
from tests.support.ports import reserve_ports
from tests.support.services.doc_examples import (
    DOCS,
    adapt_doc_example_for_test,
    read_doc_code_blocks,
    read_recipe_block,
)
from tests.support.services.third_party_programs import (
    compile_go_program,
    find_program_or_skip_test,
    run_server_process,
    wait_for_port,
)
from tests.system.services.mesh import Node, create_and_start_node, stop_and_delete_node
from tests.system.services.tls_clients import run_client_command

pytestmark = [pytest.mark.faults, pytest.mark.mesh]

PORT = reserve_ports()
RESPONSE_BODY = "hello from the mesh"

MESH_CA_PATH = re.compile(r"[^\s\"'`]*/trust/ca\.pem")

Command = Callable[[str, Path], list[str]]


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    """Provide a node that runs the Python server from docs/recipes."""
    created = create_and_start_node(PORT, f"tcp://127.0.0.1:{PORT}")
    workdir = Path(tempfile.mkdtemp(prefix="cmc-", dir="/tmp"))
    try:
        (workdir / "index.html").write_text(RESPONSE_BODY)
        script, log = workdir / "app.py", workdir / "app.log"
        script.write_text(
            adapt_doc_example_for_test(
                read_recipe_block("python-server", "python"), created.home, PORT
            )
        )
        with run_server_process(
            ["/bin/sh", "-c", f"cd {workdir} && exec {sys.executable} {script}"], log
        ):
            wait_for_port(PORT, log)
            yield created
    finally:
        stop_and_delete_node(created)
        shutil.rmtree(workdir, ignore_errors=True)


def prepare_curl_example_command(block: str, _workdir: Path) -> list[str]:
    """Return the command that runs the curl example."""
    find_program_or_skip_test("curl")
    return ["/bin/sh", "-c", f"{block.rstrip()} --silent --show-error"]


def prepare_go_example_command(block: str, workdir: Path) -> list[str]:
    """Compile the Go example and return its command."""
    source, program = workdir / "client.go", workdir / "client"
    source.write_text(block)
    compile_go_program(source, program)
    return [str(program), URL]


def prepare_nodejs_example_command(block: str, workdir: Path) -> list[str]:
    """Write the Node.js example and return its command."""
    (workdir / "client.mjs").write_text(block)
    return [find_program_or_skip_test("node"), str(workdir / "client.mjs"), URL]


def prepare_python_example_command(block: str, workdir: Path) -> list[str]:
    """Write a Python example and return its command."""
    (workdir / "client.py").write_text(block)
    return [sys.executable, str(workdir / "client.py"), URL]


URL = f"https://127.0.0.1:{PORT}/"
EXAMPLES: dict[str, tuple[str, Command]] = {
    "curl": ("sh", prepare_curl_example_command),
    "Go": ("go", prepare_go_example_command),
    "Node.js": ("js", prepare_nodejs_example_command),
    "Python with requests": ("python", prepare_python_example_command),
    "Python with aiohttp": ("python", prepare_python_example_command),
}


@pytest.mark.parametrize("recipe", EXAMPLES)
def test_client_example_connects_only_when_it_trusts_the_mesh_root(
    recipe: str, node: Node, tmp_path: Path
) -> None:
    language, command = EXAMPLES[recipe]
    block = read_doc_code_blocks(recipe, DOCS / "recipes/clients.md")[language]
    ports = {"8443": str(PORT)} if recipe == "curl" else {}
    text = adapt_doc_example_for_test(
        block, node.home, PORT, {"certs/web/": "certs/web/", **ports}, ports=False
    )
    result = run_client_command(command(text, tmp_path))
    assert result.returncode == 0, result.stderr
    assert RESPONSE_BODY in result.stdout
    public = MESH_CA_PATH.sub(certifi.where(), text)
    assert public != text
    assert RESPONSE_BODY not in run_client_command(command(public, tmp_path)).stdout


@needs_mount_namespace
def test_chromium_trusts_root_and_presents_client_certificate(node: Node, tmp_path: Path) -> None:
    program, openssl = find_program_or_skip_test("chromium"), find_program_or_skip_test("openssl")
    store = tmp_path / ".pki" / "nssdb"
    store.mkdir(parents=True)
    # Keep the developer's browser profiles untouched.
    xdg_env = {"XDG_CONFIG_HOME": "", "XDG_DATA_HOME": ""}
    home = xdg_env | {
        "HOME": str(tmp_path),
        "PATH": f"{Path(openssl).parent}:{os.environ['PATH']}",
    }
    trust = [sys.executable, "-m", "broker.cli", "--home", str(node.home), "trust", "install"]
    block = adapt_doc_example_for_test(
        read_recipe_block("chromium", "sh"), node.home, PORT, ports=False
    )
    for command in (
        [find_program_or_skip_test("certutil"), "-d", f"sql:{store}", "-N", "--empty-password"],
        [*trust, "--store", "nss", "--yes"],
        ["/bin/sh", "-ec", f"cd {tmp_path}\n{block}"],
    ):
        result = run_client_command(command, home)
        assert result.returncode == 0, (command, result.stdout, result.stderr)
    page = run_client_command(
        ["unshare", "--mount", "/bin/sh", "-ec", CHROMIUM_SCRIPT, "sh", program, POLICY, URL], home
    )
    assert RESPONSE_BODY in page.stdout, page.stderr


POLICY = json.dumps(
    {"AutoSelectCertificateForUrls": [json.dumps({"pattern": URL.rstrip("/"), "filter": {}})]}
)
CHROMIUM_SCRIPT = """
mkdir -p /etc/chromium
mount -t tmpfs tmpfs /etc/chromium
mkdir -p /etc/chromium/policies/managed
echo "$2" > /etc/chromium/policies/managed/mesh.json
exec "$1" --headless=new --no-sandbox --disable-gpu --user-data-dir="$HOME/browser" --dump-dom "$3"
"""
"""Runs Chromium in a mount namespace with a policy that selects the client certificate."""
