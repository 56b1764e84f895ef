"""`certmesh demo`: parse the options and run the demo in `broker.cli.demo`."""

import importlib
from typing import Any

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session

DEMO_MODULE = "broker.cli.demo"


@click.command(cls=CommandWithGlobalOptions, as_owner=False)
@click.option("--keep", is_flag=True, help="Leave the nodes running.")
@click.option("--manual", is_flag=True, help="Approve the join request manually.")
@click.option("--only", metavar="1-6", help="Run only these steps and their prerequisites.")
@click.option("--slow", type=float, metavar="SECONDS", help="Pause between steps.")
@click.option("--clean", is_flag=True, help="Stop and remove a previous demo, then exit.")
@click.option("--no-color", is_flag=True, help="Disable colored output.")
@pass_session
def demo(ctx: CLIContext, /, **options: Any) -> int:
    """Run a three-node demo mesh on this machine.

    The nodes are created in --home (default: ./.demo), never in a real node's home directory.
    """
    argv = ["--home", ctx.home_option] if ctx.home_option else []
    for name in ("only", "slow"):
        argv += [f"--{name}", str(options[name])] if options[name] else []
    flags = {"--json": ctx.json, "--no-color": ctx.color == "never" or options["no_color"]}
    flags |= {f"--{name}": options[name] for name in ("keep", "clean", "manual")}
    argv += [flag for flag, is_set in flags.items() if is_set]
    return int(importlib.import_module(DEMO_MODULE).main(argv))
