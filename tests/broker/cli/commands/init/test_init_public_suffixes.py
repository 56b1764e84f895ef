"""`certmesh init` refuses a domain or network that would void the CA's limits."""

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.node.init_options import LOCAL
from tests.support.cli.cli_runner import run_cli_on_pseudo_terminal

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "options", ["--domain dev", "--host-domain co.uk", "--network 0.0.0.0/0", "--network ::/0"]
)
def test_voiding_option_creates_no_mesh(home, certmesh, options: str) -> None:
    assert certmesh("init", "home", *options.split(), *LOCAL).status == Exit.REFUSED
    assert not (home / "ca").exists()


def test_voiding_setting_creates_no_mesh(home, certmesh) -> None:
    (home / "certmesh.toml").write_text('[policy]\nnames = ["*.internal", "*.arpa"]\n')
    assert certmesh("init", "home", *LOCAL).status == Exit.REFUSED
    assert not (home / "ca").exists()


def test_question_is_repeated_after_a_public_suffix(home) -> None:
    words = ("--home", str(home), "init", "home", *LOCAL)
    status, shown = run_cli_on_pseudo_terminal(words, b"dev\nexample.dev\nno\n")
    assert status == Exit.OK, shown
    assert b"*.example.dev" in shown
