"""The layout of `--help`: examples, and which subcommands and options are listed as advanced.

Both tables are keyed by the words after `certmesh`. A test checks them against the real commands.
"""

import inspect
from collections.abc import Mapping, Sequence

import click

ADVANCED: Mapping[str, str] = {
    "": "--config --node --quiet --color --no-input --operator --print-request --timeout",
    "init": "--open-enrollment --approval --operator-required --root --root-key "
    "--root-password-file --request --critical-constraints --crl-url "
    "--listen --enroll-port --mesh-port --setting",
    "join": "--totp-file --again --listen --enroll-port --mesh-port --setting",
    "backup restore": "--unsigned --node-name --listen --enroll-port --mesh-port --setting",
    "ca": "slot request install rollover destroy",
    "cert": "needs-renewal",
    "config": "path init schema",
    "guest": "grant",
    "hook": "allow",
    "hook add": "--event --timeout --retries",
    "member": "reach",
    "standby": "sync",
}
"""The rarely needed subcommands or options of each command."""

EXAMPLES: Mapping[str, Sequence[str]] = {
    "": ("init home", "trust page --enable", "invite create web", "hook add --help"),
    "init": ("init home", "init home --domain lan --network 100.64.0.0/10"),
    "invite create": ("invite create web", "invite create web --san wiki.home.arpa --ttl 1d"),
    "join": ("join INVITE",),
    "trust install": ("trust install", "trust install --url http://192.168.1.10:7647 --pin HEX"),
    "trust page": ("trust page --enable",),
    "cert add": ("cert add wiki --name wiki.home.arpa -- systemctl reload wiki",),
    "cert check": ("cert check nas.home.internal:443",),
    "cert path": ("cert path fullchain",),
    "cert renew": ("cert renew",),
    "hook add": ("hook add nginx --user root -- systemctl reload nginx",),
    "hook test": ("hook test nginx",),
    "guest invite": ("guest invite caddy --name photos.home.arpa --for caddy",),
    "guest sign": ("guest sign printer printer.csr -o printer.pem",),
    "guest make": ("guest make phone --use client --format p12 -o phone.p12",),
    "guest revoke": ("guest revoke phone",),
    "up": ("up",),
    "status": ("status", "status --watch"),
    "config show": ("config show listen --origin",),
    "config set": (
        "config set log.level debug",
        "config set backup.directory=/mnt/backup backup.keep=30",
    ),
    "config unset": ("config unset log.level",),
    "service install": ("service install --dry-run",),
    "open": ("open",),
    "member list": ("member list",),
    "member names": ("member names web --add wiki.home.internal",),
    "member revoke": ("member revoke web",),
    "approval approve": ("approval approve web",),
    "standby nominate": ("standby nominate nas --wait 1m",),
    "standby promote": ("standby promote --dry-run",),
    "backup create": ("backup create",),
    "backup restore": ("backup restore BACKUP_FILE --kit-file recovery-kit.txt",),
    "ca export": ("ca export -o root.pem", "ca export -o root.mobileconfig"),
    "ca reissue": ("ca reissue --domain lan", "ca reissue --no-critical-constraints"),
    "ca policy set": ("ca policy set leaf_lifetime=60d",),
    "doctor": ("doctor", "doctor --fix"),
    "events": ("events --follow",),
}
"""Command lines to show in each command's help, without the leading `certmesh`."""


def get_command_words(ctx: click.Context) -> str:
    """Return the words between `certmesh` and the command's arguments."""
    return ctx.command_path.partition(" ")[2]


def write_examples(ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write the command's examples. They are never wrapped, so that they can be copied."""
    if examples := EXAMPLES.get(get_command_words(ctx)):
        with formatter.section("Examples" if len(examples) > 1 else "Example"):
            for example in examples:
                formatter.write(f"{'':{formatter.current_indent}}certmesh {example}\n")


def write_options(ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write the command's common options, then its advanced ones."""
    advanced = set(ADVANCED.get(get_command_words(ctx), "").split())
    rows = [
        (record, not advanced.isdisjoint(param.opts))
        for param in ctx.command.get_params(ctx)
        if isinstance(param, click.Option) and (record := param.get_help_record(ctx))
    ]
    _write_sections(formatter, "Options", rows)


def write_subcommands(
    group: click.Group, ctx: click.Context, formatter: click.HelpFormatter
) -> None:
    """Write the common subcommands, then the advanced ones, each with its whole first sentence."""
    advanced = ADVANCED.get(get_command_words(ctx), "").split()
    rows = [
        ((name, _get_first_sentence(command.help or "")), name in advanced)
        for name, command in group.commands.items()
        if not command.hidden
    ]
    _write_sections(formatter, "Commands", rows)


def _get_first_sentence(help_text: str) -> str:
    paragraph = " ".join(inspect.cleandoc(help_text).partition("\n\n")[0].split())
    return paragraph.partition(". ")[0].removesuffix(".") + "."


def _write_sections(
    formatter: click.HelpFormatter, heading: str, rows: Sequence[tuple[tuple[str, str], bool]]
) -> None:
    """Write the rows under `heading`, except those flagged as advanced, which follow."""
    for title, wanted in ((heading, False), (f"Advanced {heading.lower()}", True)):
        if section := [row for row, is_advanced in rows if is_advanced == wanted]:
            with formatter.section(title):
                formatter.write_dl(section)
