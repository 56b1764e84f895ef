"""`member` and `guest` are hidden names for `host` and `device`."""

import re

import click
import pytest

from broker.cli.cached_completion import complete_from_table
from broker.cli.root_command import root
from broker.common.display import hints
from broker.common.runtime.exit_codes import Exit
from broker.wire.released_wording import read_commands
from tests.support.revocation.clients import issue

both_groups = pytest.mark.parametrize(("old", "new"), [("member", "host"), ("guest", "device")])


@both_groups
def test_help_and_completion_offer_only_the_current_name(certmesh, old, new):
    listed = re.findall(r"(?m)^  ([a-z]+)  ", certmesh("--help-all").out)
    cached = complete_from_table("bash_complete", "certmesh ", "1").replace("plain,", "").split()
    completed = [item.value for item in root.shell_complete(click.Context(root), "")]
    for names in (listed, cached, completed):
        assert {old, new}.intersection(names) == {new}


@both_groups
@pytest.mark.parametrize("line", ["--help", "revoke --help", "remove"])
def test_former_name_has_the_same_options_examples_and_advice(certmesh, old, new, line):
    former, current = certmesh(old, *line.split()), certmesh(new, *line.split())
    shown = (former.out + former.err).replace(f"certmesh {old}", f"certmesh {new}")
    assert (former.status, shown) == (current.status, current.out + current.err)


@both_groups
def test_hint_of_any_release_is_adapted_to_the_shell(old, new):
    for hint in (f"certmesh {old} list", f"certmesh {new} list"):
        assert hints.adapt(read_commands(hint), hints.Shell("sudo ")).text == f"sudo {hint}"


@pytest.mark.long
@both_groups
def test_both_names_print_the_released_json(real_broker, certmesh, old, new):
    issue(real_broker, "phone")
    former, current = (certmesh(name, "list", "--json").body for name in (old, new))
    assert former["schema"] == current["schema"] == f"certmesh.{old}-list/1"
    assert former[f"{old}s"][0].keys() == current[f"{old}s"][0].keys()

    former, current = (certmesh(name, "show", "nobody", "--json") for name in (old, new))
    assert former.status == current.status != Exit.OK
    assert former.body == current.body


@pytest.mark.long
def test_access_list_names_the_group_that_released_versions_parse(real_broker, certmesh):
    issue(real_broker, "phone")
    (access,) = certmesh("login", "revoke", "phone", "--dry-run", "--json").body["access"]
    assert access["command"] == "guest revoke phone"
