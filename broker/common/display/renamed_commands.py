"""The former names of command groups. They keep working, but help and completion omit them."""

CURRENT_NAMES = {"member": "host", "guest": "device"}
"""The current name of each renamed group, by its former name."""


def to_current(arguments: str) -> str:
    """Return the arguments of a `certmesh` command with the current name of its group."""
    group, space, rest = arguments.partition(" ")
    return CURRENT_NAMES.get(group, group) + space + rest
