"""Help speaks of hosts, services, devices and people, whatever the code calls them."""

import re

from broker.cli.root_command import root
from tests.broker.cli.command_tree import walk_commands

COMMAND = re.compile(r"`[^`]*`|certmesh \w+")
RETIRED = re.compile(
    r"\b(?:guests?|members?(?!:)|(?<!key )holders?|deployments?|"
    r"recovery secret|(?:CA|other|another) nodes?)\b",
    re.IGNORECASE,
)


def test_help_uses_no_retired_noun() -> None:
    found = []
    for words, command in walk_commands(root):
        texts = [getattr(p, field, "") for p in command.params for field in ("help", "metavar")]
        prose = " ".join(" ".join(filter(None, (command.help, *texts))).split())
        found += [(" ".join(words), noun) for noun in RETIRED.findall(COMMAND.sub("", prose))]
    # These are the released names of a check and of a role.
    assert set(found) <= {("doctor", "deployments"), ("host list", "member")}
