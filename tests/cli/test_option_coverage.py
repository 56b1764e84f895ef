"""Every option of every command is passed by some test, and one concept has one option name."""

from collections.abc import Iterator

import click
import pytest

from broker.cli.options import build_global_options
from broker.cli.root_command import root
from tests.cli.option_usage import (
    Command,
    find_used_options,
    find_used_options_in_tests,
    reads_global_timeout,
    walk_commands,
)

COMMANDS = {words: each for words, each in walk_commands(root) if not isinstance(each, click.Group)}
ADVICE = """No test passes these options:

{}

Add a test that runs the command with the option and asserts on its effect. Write the command's
words and the option as string literals in one test, its parameters or a helper in its module:

    certmesh("member", "list", "--after", "nas")

If it only changes an API request, add a row to REQUESTS in tests/cli/test_request_options.py.
"""


def iter_options(command: click.Command) -> Iterator[list[str]]:
    """Yield the spellings of each option. The halves of `--on/--off` are two options."""
    for param in command.params:
        if isinstance(param, click.Option):
            yield from filter(None, (param.opts, param.secondary_opts))


def test_every_option_is_passed_by_a_test() -> None:
    used = find_used_options_in_tests(COMMANDS)
    missing = [
        f"certmesh {' '.join(words)} {'/'.join(flags)}"
        for words, command in COMMANDS.items()
        for flags in (*iter_options(command), *[["--timeout"]] * reads_global_timeout(command))
        if not any((words, flag) in used for flag in flags)
    ]
    anywhere = {flag for _, flag in used}
    missing += [
        f"certmesh {option.opts[-1]}"
        for option in build_global_options(hidden=False)
        if anywhere.isdisjoint(option.opts)
    ]
    if missing:
        pytest.fail(ADVICE.format("\n".join(f"    {line}" for line in missing)), pytrace=False)


def test_sync_is_recognized_as_a_command_with_its_own_timeout() -> None:
    assert reads_global_timeout(COMMANDS["sync",])
    assert not reads_global_timeout(COMMANDS["member", "list"])


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ('run("a", "b", "--x", "1")', {(("a", "b"), "--x")}),
        ('run(f"certmesh a b {v} --x=1"); run("c")', {(("a", "b"), "--x")}),
        ('words = ("a", "b"); run(*words, "--x")', {(("a", "b"), "--x")}),
        ('run("a", *"b --x".split())', {(("a", "b"), "--x")}),
        ('assert "--x" in run("a", "b").err', set()),
        ('assert (run("c", "--x"), "--y") == (0, "c --z")', {(("c",), "--x")}),
        ('"""Try a b --x."""', set()),
    ],
)
def test_option_counts_only_for_the_command_that_receives_it(
    body: str, expected: set[tuple[Command, str]]
) -> None:
    assert find_used_options(f"def test():\n    {body}", {("a", "b"), ("c",)}) == expected


def test_names_and_lifetimes_have_the_same_option_everywhere() -> None:
    usual = {"--san": "--name", "--ttl": "--lifetime", "--validity": "--lifetime"}
    lacking = [
        (words, flag)
        for words, command in COMMANDS.items()
        for flags in iter_options(command)
        for flag in flags
        if usual.get(flag, flag) not in flags
        or (words[-1] == "names" and flag == "--add" and "--name" not in flags)
    ]
    assert lacking == []
