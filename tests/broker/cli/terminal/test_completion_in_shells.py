"""The completion scripts in real shells, on the first Tab."""

import os
import pty
import select
import shlex
import subprocess
from pathlib import Path

import pytest

from broker.cli.commands.completion import SCRIPTS
from tests.support.cli.cli_runner import COMMAND
from tests.support.polling import eventually
from tests.support.services.third_party_programs import find_program_or_skip_test

FILES = {
    "bash": {".bashrc": SCRIPTS["bash"] + "PS1='ready> '"},
    "zsh": {
        "functions/_certmesh": SCRIPTS["zsh"],
        ".zshrc": "fpath=(~/functions $fpath); autoload compinit; compinit -u -D; PS1='ready> '",
    },
    "fish": {
        ".config/fish/completions/certmesh.fish": SCRIPTS["fish"],
        ".config/fish/config.fish": "function fish_prompt; echo 'ready> '; end",
        # Otherwise fish starts to index all man pages in the background.
        ".local/share/fish/generated_completions/none": "",
        ".cache/fish/generated_completions/none": "",
    },
}
LAUNCHER = f"""\
#!/bin/sh
[ -z "$_CERTMESH_COMPLETE" ] || exec {shlex.join(COMMAND)}
echo "$@" >> ~/typed
"""
LINES = {
    "cert insp\tphone.p\t": "cert inspect phone.p12",
    "cert add wiki --allo\tanna": "cert add wiki --allow anna",
    "status --color=nev\t": "status --color=never",
    "config set log.lev\tdebug": "config set log.level debug",
    "config set log.level ph\t": "config set log.level phone.p12",
    "config unset log.lev\t": "config unset log.level",
    "config show liste\t": "config show listen",
    "ca policy set leaf\t60d renew\t0.5": "ca policy set leaf_lifetime=60d renew_at=0.5",
}


@pytest.mark.long
@pytest.mark.parametrize("shell", FILES)
def test_tab_completes_commands_options_files_and_keys(shell: str, tmp_path: Path) -> None:
    program = find_program_or_skip_test(shell)
    files = {**FILES[shell], "bin/certmesh": LAUNCHER, "phone.p12": "", "typed": ""}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "bin/certmesh").chmod(0o755)
    environ = {"HOME": str(tmp_path), "PATH": f"{tmp_path}/bin:{os.defpath}", "TERM": "dumb"}
    terminal, device = pty.openpty()
    screen = bytearray()

    def read_finished_lines() -> list[str]:
        while select.select([terminal], [], [], 0)[0]:
            screen.extend(os.read(terminal, 4096))
        return (tmp_path / "typed").read_text().splitlines()

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    command = ["setsid", "--ctty", program, "-i"]
    process = subprocess.Popen(command, env=environ, cwd=tmp_path, **streams)
    try:
        eventually(lambda: read_finished_lines() or b"ready>" in screen)
        os.write(terminal, "".join(f"certmesh {keys}\n" for keys in LINES).encode())
        eventually(lambda: len(read_finished_lines()) == len(LINES))
        assert read_finished_lines() == list(LINES.values()), screen
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
        os.close(device)
