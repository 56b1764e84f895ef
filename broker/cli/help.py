"""The layout of `--help`: examples, and which subcommands and options are listed as advanced.

The tables are keyed by the words after `certmesh`. A test checks them against the real commands.
"""

import difflib
import inspect
import re
from collections.abc import Mapping, Sequence

import click

from broker.common.display import renamed_commands

_RARE_SERVICE_OPTIONS = (
    "--share --group-readable --pkcs12 --run-as --crl-reload --require-crl-test --reset-crl-test "
    "--key --dns-common-name --probe-interval --probe-wait --hook-timeout"
)
ADVANCED: Mapping[str, str] = {
    "": "acme hook access enrollment peers drill review worker leave events audit token bugreport "
    "service reload sync ps ledger completion version "
    "--config --node --quiet --color --no-input --operator --print-request --timeout",
    "init": "--open-enrollment --approval --operator-required --root --root-key "
    "--qr --root-password-file --request --critical-constraints --crl-url "
    "--listen --enroll-port --mesh-port --setting",
    "join": "--totp-file --again --listen --enroll-port --mesh-port --setting",
    "backup restore": "--unsigned --pin --node-name --listen --enroll-port --mesh-port --setting",
    "ca": "slot root-key share-root-key request install rollover destroy",
    "cert": "path needs-renewal",
    "cert add": f"--remove-name --use {_RARE_SERVICE_OPTIONS}",
    "cert edit": _RARE_SERVICE_OPTIONS,
    "config": "path init schema",
    "hook": "allow",
    "hook add": "--event --timeout --retries",
    "host": "reach",
    "standby": "sync",
}
"""The rarely needed subcommands or options of each command."""

EXAMPLES: Mapping[str, Sequence[str]] = {
    "": (
        "init home",
        "up",
        "cert add wiki --name wiki.home.arpa --for nginx",
        "trust page --enable",
        "status",
    ),
    "init": ("init home", "init home --domain lan --network 100.64.0.0/10"),
    "invite create": (
        "invite create web",
        "invite create web --name wiki.home.arpa --lifetime 1d",
        "invite create proxy --below local",
        "invite create 'web-*' --uses 20 --lifetime 30d --from 192.168.1.0/24",
    ),
    "join": ("join INVITE",),
    "trust check": (
        "trust check --enable --for caddy --site photos.home.arpa --backend 2283",
        "trust check --for nginx --site wiki.home.arpa --allow phone-anna --allow member:nas",
    ),
    "trust install": ("trust install", "trust install --url http://192.168.1.10:7647 --pin HEX"),
    "trust page": ("trust page --enable",),
    "cert add": (
        "cert add wiki --name wiki.home.arpa --for nginx",
        "cert add ha --name ha.home.arpa --container ha --probe 8123",
        "cert add app --name app.home.arpa --user app --reload app --probe 8443",
    ),
    "cert edit": (
        "cert edit wiki --add-name docs.home.arpa",
        "cert edit wiki --probe-interval 10m",
    ),
    "cert grant": ("cert grant web@nas --name web.home.arpa",),
    "person": ("person list", "person allow ben photos", "person revoke anna --dry-run"),
    "person list": ("person list",),
    "person show": ("person show anna",),
    "person allow": ("person allow ben photos wiki", "person allow device:kiosk photos@birch"),
    "person disallow": ("person disallow anna photos", "person disallow anna photos --wait 1m"),
    "person assign": ("person assign ipad ben", "person assign ipad --none"),
    "person revoke": ("person revoke anna --dry-run", "person revoke anna --also phone-anna"),
    "login revoke": ("login revoke alice --dry-run",),
    "cert check": ("cert check nas.home.internal:443",),
    "cert inspect": ("cert inspect phone.p12",),
    "cert list": ("cert list --services", "cert list --all", "cert list --revoked"),
    "cert revoke": (
        "cert revoke web@nas",
        "cert revoke printer.pem --compromised",
    ),
    "cert path": ("cert path fullchain",),
    "cert renew": ("cert renew",),
    "hook add": ("hook add nginx --probe 443 -- systemctl reload nginx",),
    "hook test": ("hook test nginx",),
    "ssh enable": ("ssh enable", "ssh enable --allow root=admins"),
    "ssh sign": ("ssh sign alice id_ed25519.pub --role admins",),
    "ssh revoke": ("ssh revoke alice",),
    "ssh export": ("ssh export known-hosts -o mesh-known-hosts",),
    "acme enable": ("acme enable",),
    "device invite": ("device invite caddy --name photos.home.arpa --for caddy",),
    "device sign": ("device sign printer printer.csr --name printer.home.arpa -o printer.pem",),
    "device make": ("device make phone --use client -o phone.p12",),
    "device revoke": ("device revoke phone",),
    "up": ("up",),
    "restart": ("restart", "restart gateway"),
    "status": ("status", "status -v", "status --watch"),
    "config show": ("config show listen --origin",),
    "config set": (
        "config set log.level debug",
        "config set backup.directory=/mnt/backup log.level=debug",
    ),
    "config unset": ("config unset log.level",),
    "service install": ("service install --dry-run",),
    "open": ("open", "open --https"),
    "dashboard grant": (
        "dashboard grant alice --scope admin",
        "dashboard grant alice -o alice-phone.p12",
    ),
    "host list": ("host list",),
    "host names": (
        "host names web --add wiki.home.internal",
        "host names proxy --below apps.home.arpa",
        "host names proxy --remove-below local",
    ),
    "host revoke": ("host revoke web",),
    "approval approve": ("approval approve web",),
    "standby nominate": ("standby nominate nas --wait 1m",),
    "standby promote": ("standby promote --dry-run",),
    "backup copies": ("backup copies", "backup copies auto", "backup copies nas pi"),
    "backup create": ("backup create",),
    "backup restore": (
        "backup restore BACKUP_FILE --kit-file recovery-kit.txt",
        "backup restore BACKUP_FILE --kit-file recovery-kit.txt --rehearse",
    ),
    "ca export": ("ca export -o root.pem", "ca export -o root.mobileconfig"),
    "ca reissue": ("ca reissue --domain lan", "ca reissue --no-critical-constraints"),
    "ca policy set": ("ca policy set leaf_lifetime=60d",),
    "doctor": ("doctor", "doctor --fix"),
    "logs": ("logs --level warning", "logs renewal --follow"),
    "notify reporters": ("notify reporters", "notify reporters auto", "notify reporters off"),
    "notify add": (
        "notify add ntfy https://ntfy.example.org/certmesh --secret-file token.txt",
        "notify add ntfy http://192.168.1.20:9000/certmesh --allow-http",
        "notify add slack https://hooks.slack.com/services/T000/B000/XXXX",
        "notify add smtp smtp://mail.example.org:587 --from ca@example.org --to me@example.org",
    ),
    "events": ("events --follow",),
}
"""Command lines to show in each command's help, without the leading `certmesh`."""

_PEOPLE_ADVICE = (
    "use certmesh person list to see who has access, or certmesh person revoke to end it"
)
GUESSED_COMMANDS: Mapping[str, str] = {
    "help": "use certmesh --help, or add --help to any command",
    "people": _PEOPLE_ADVICE,
    "user": _PEOPLE_ADVICE,
    "restore": "use certmesh backup restore",
    "start": "use certmesh up",
    "stop": "use certmesh down",
    "issue": "use certmesh cert add for a local service, or certmesh device make for a device",
    "sign": "use certmesh device sign",
    "renew": "use certmesh cert renew",
    "revoke": "use certmesh person revoke for a person, certmesh device revoke for a device, "
    "certmesh host revoke for a host, or certmesh cert revoke for a service",
    "cert issue": "use certmesh cert add for a local service, or certmesh device make for a device",
    "cert sign": "use certmesh device sign",
    "config get": "use certmesh config show",
    "device add": "use certmesh device make to generate its key, certmesh device sign for its "
    "own request, or certmesh device invite for an ACME client",
    "device renew": "run certmesh device make or device sign again with the same DEVICE, which "
    "keeps its names; ACME clients and services renew automatically",
    "device remove": "use certmesh device revoke",
    "person add": "use certmesh device make DEVICE --owner PERSON --link, and then certmesh "
    "person allow",
    "person remove": "use certmesh person disallow for some sites, or certmesh person revoke for "
    "all access",
    "host remove": "use certmesh host revoke, or run certmesh leave on that host",
    "host add": "use certmesh invite create",
    "service add": "use certmesh cert add",
    "service list": "use certmesh cert list",
    "service show": "use certmesh cert show",
    "service remove": "use certmesh cert remove",
    "standby add": "use certmesh standby nominate",
}
"""Advice for commands that people try but that do not exist."""
EXAMPLE_COLUMNS_MAX = 80
TYPO_SIMILARITY_MIN = 0.75
"""Stricter than click, which takes `revoke` for a misspelling of `remove`."""


def build_unknown_command_error(
    ctx: click.Context, name: str, known: Sequence[str]
) -> click.UsageError:
    """Return the error for an unknown command, with advice or the likely intended spelling."""
    if advice := GUESSED_COMMANDS.get(f"{get_command_words(ctx)} {name}".strip()):
        return click.UsageError(f"No such command {name!r}: {advice}.", ctx)
    similar = difflib.get_close_matches(name, known, cutoff=TYPO_SIMILARITY_MIN)
    return click.NoSuchCommand(name, possibilities=similar, ctx=ctx)


def get_command_words(ctx: click.Context) -> str:
    """Return the words between `certmesh` and the command's arguments, as help spells them."""
    return renamed_commands.to_current(ctx.command_path.partition(" ")[2])


def write_examples(ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write the command's examples. Long ones continue as in a shell, so they can be pasted."""
    if examples := EXAMPLES.get(get_command_words(ctx)):
        with formatter.section("Examples" if len(examples) > 1 else "Example"):
            for example in examples:
                formatter.write(_wrap_example(example, " " * formatter.current_indent) + "\n")


def _wrap_example(example: str, indent: str) -> str:
    command, *options = re.split(r" (?=-)", example)
    lines = [f"{indent}certmesh {command}"]
    for option in options:
        if len(f"{lines[-1]} {option} \\") <= EXAMPLE_COLUMNS_MAX:
            lines[-1] += f" {option}"
        else:
            lines.append(f"{indent}    {option}")
    return " \\\n".join(lines)


def write_options(
    ctx: click.Context, formatter: click.HelpFormatter, *, with_advanced: bool = True
) -> None:
    """Write the command's common options, then its advanced ones."""
    advanced = set(ADVANCED.get(get_command_words(ctx), "").split())
    rows = [
        (record, not advanced.isdisjoint(param.opts))
        for param in ctx.command.get_params(ctx)
        if isinstance(param, click.Option) and (record := param.get_help_record(ctx))
    ]
    _write_sections(formatter, "Options", [row for row in rows if with_advanced or not row[1]])


def write_subcommands(
    group: click.Group, ctx: click.Context, formatter: click.HelpFormatter
) -> None:
    """Write the common subcommands, then the advanced ones, each with its whole first sentence."""
    advanced = ADVANCED.get(get_command_words(ctx), "").split()
    rows = [
        ((name, _get_first_sentence(command.help or "")), name in advanced)
        for name in group.list_commands(ctx)
        if (command := group.get_command(ctx, name)) and not command.hidden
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
