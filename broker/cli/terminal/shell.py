"""Find out how the user started this command, so that hints can be run in the same way."""

import os
import pwd
import shutil
import sys
from pathlib import Path
from shlex import quote

from broker.common.display.hints import Shell

PROGRAM = "certmesh"


def detect() -> Shell:
    """Return the prefixes and the program. The caller knows which node was selected."""
    program = _find_program()
    # The saved ID is still root's while the command runs as the owner of the node.
    if (uid := os.getresuid()[2]) != 0:
        through_sudo = Path(os.environ.get("SUDO_COMMAND", "").partition(" ")[0]).name == PROGRAM
        return Shell(f"sudo -u {quote(_get_name(uid))} " if through_sudo else "", program=program)
    for variable, prefix in (("SUDO_USER", "sudo "), ("DOAS_USER", "doas ")):
        if os.environ.get(variable):
            return Shell(prefix, program=program, root_prefix=prefix)
    return Shell(program=program, root_prefix="")


def _find_program() -> str:
    started = Path(sys.argv[0])
    is_off_path = started.name == PROGRAM and shutil.which(PROGRAM) is None
    return quote(str(started.absolute())) if is_off_path else PROGRAM


def _get_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"#{uid}"
