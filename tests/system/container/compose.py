"""Run the commands of the container recipe with Docker Compose against Podman.

Podman's API service runs in the network namespace of a simulated host, so that `network_mode: host`
means that namespace.
"""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.polling import accepts_connections, eventually
from tests.system.container.podman import CONTRIB, IMAGE, run

COMPOSE = os.environ.get("TEST_COMPOSE", "")
CHECKOUT = CONTRIB.parents[1]
MANUAL = (CHECKOUT / "docs" / "recipes" / "certmesh-container.md").read_text()


def read_blocks(heading, language="sh"):
    """Return the code blocks in a section of the manual."""
    section = MANUAL.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


class ComposeHost:
    """A host of the lab, with a copy of the checkout and a `docker compose` command."""

    def __init__(self, lab, name, directory):
        lab.connect(name)
        self.checkout = directory / "checkout"
        self.project = self.checkout / "contrib" / "container"
        self._enter = ("nsenter", f"--net=/run/netns/{lab.prefix}{name}")
        self._copy_checkout()
        run("podman", "tag", IMAGE, "docker.io/library/certmesh:local")

        # pytest's directories are too long for the path of a socket.
        socket = Path(lab.enter_context(tempfile.TemporaryDirectory())) / "podman.sock"
        programs = directory / "bin"
        programs.mkdir()
        for program, script in {"docker": f'shift; exec {COMPOSE} "$@"', "sudo": '"$@"'}.items():
            (programs / program).write_text(f"#!/bin/sh\n{script}\n")
            (programs / program).chmod(0o755)
        self._environment = {
            "PATH": f"{programs}:/usr/sbin:/usr/bin",
            "HOME": str(directory),
            "DOCKER_HOST": f"unix://{socket}",
            "DOCKER_BUILDKIT": "0",  # Podman has only the classic build API
        }
        service = ("podman", "system", "service", "--time=0", f"unix://{socket}")
        process = lab.enter_context(subprocess.Popen([*self._enter, *service]))
        lab.callback(process.terminate)
        lab.callback(self._remove_projects)
        eventually(lambda: accepts_connections(socket), within_s=60)

    def shell(self, script, *, cwd=None, check=True):
        """Run `script` on this host, by default in the directory of the Compose files."""
        done = subprocess.run(
            [*self._enter, "sh", "-ec", script],
            cwd=cwd or self.project,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=500,
            check=False,
        )
        assert done.returncode == 0 or not check, f"{script}\n{done.stdout}\n{done.stderr}"
        return done

    def certmesh(self, arguments, *, check=True):
        return self.shell(f"docker compose exec certmesh certmesh {arguments}", check=check)

    def wait_until_certified(self):
        wait = "status --wait certified"

        def is_certified():
            done = self.certmesh(wait, check=False)
            assert done.returncode in {0, 3}, (done.stdout, done.stderr)
            return True

        eventually(is_certified, within_s=120)

    def _copy_checkout(self):
        for name in run("git", "-C", CHECKOUT, "ls-files").stdout.splitlines():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(CHECKOUT / name, self.checkout / name)
        shutil.copytree(CHECKOUT / "dist" / "wheels", self.checkout / "dist" / "wheels")

    def _remove_projects(self):
        for project in ("certmesh", "container"):
            label = f"--filter=label=com.docker.compose.project={project}"
            for name in run("podman", "ps", "--all", "--quiet", label).stdout.split():
                run("podman", "rm", "--force", "--time=0", name)
            for name in run("podman", "volume", "ls", "--quiet", label).stdout.split():
                run("podman", "volume", "rm", "--force", name)
