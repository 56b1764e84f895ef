"""Divide the examples in `--help` between the two tests that run them.

Both tests have a table whose keys are the first words of examples. The longest key applies.
"""

from collections.abc import Collection

from broker.cli.help import EXAMPLES

MACHINE_COMMANDS = (
    *("init", "join", "leave", "up", "down", "restart", "status", "config"),
    *("trust", "cert add", "cert edit", "cert show", "cert remove", "cert renew", "cert check"),
    *("hook", "ssh enable", "ssh disable", "acme", "open", "dashboard enable", "device invite"),
    *("device probe", "device make", "backup restore", "ca destroy", "notify"),
    *("doctor", "bugreport", "logs", "events", "cert guard", "cert apply", "cert export"),
)
"""These need workers, open ports, call other programs or change the machine, so they run in a
container: tests/system/packaging/test_help_examples.py. All others run in the test's process:
tests/broker/cli/test_help_examples.py."""


def find_key(example: str, keys: Collection[str]) -> str:
    """Return the longest of `keys` that an example starts with, or ""."""
    return max((key for key in keys if f"{example} ".startswith(f"{key} ")), key=len, default="")


def list_examples(*, need_machine: bool) -> list[str]:
    lines = dict.fromkeys(line for examples in EXAMPLES.values() for line in examples)
    return [line for line in lines if bool(find_key(line, MACHINE_COMMANDS)) == need_machine]
