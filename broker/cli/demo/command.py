"""The `certmesh demo` command: options, cleanup, summary and exit status."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import override

import click

from broker.cli.demo.checks import StepError
from broker.cli.demo.context import DemoContext, DemoOptions
from broker.cli.demo.display import DemoProgressPrinter
from broker.cli.demo.runner import STEPS, StepResult, run_steps
from broker.cli.demo.steps.join import check_stdin_is_terminal
from broker.cli.demo.workdir import (
    build_nodes,
    check_ports_free,
    create_workdir,
    remove_workdir,
    stop_demo_processes,
)
from broker.common.clock import boottime_ms
from broker.common.runtime.exit_codes import Exit


class StepRange(click.ParamType[frozenset[int]]):
    """A click type for step selections such as `6`, `1-6` or `1-4,12`."""

    name = "steps"

    @override
    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> frozenset[int]:
        """Parse the selection into step numbers, or fail with a usage error."""
        if isinstance(value, frozenset):
            return value
        try:
            selected = frozenset(
                number
                for part in str(value).split(",")
                for number in range(int(part.split("-")[0]), int(part.split("-")[-1]) + 1)
            )
        except ValueError:
            self.fail(f"{value!r} is not a valid step range (example: 1-6)", param, ctx)
        known = {step.number for step in STEPS}
        if not selected & known:
            self.fail(f"no such step; valid steps are {sorted(known)}", param, ctx)
        return selected & known


@click.command("demo")
@click.option(
    "--home", type=click.Path(path_type=Path), default=Path(".demo"), help="Working directory."
)
@click.option("--keep", is_flag=True, help="Leave the three nodes running.")
@click.option("--clean", is_flag=True, help="Stop and remove a previous demo, then exit.")
@click.option("--manual", is_flag=True, help="Approve the join in step 4 yourself.")
@click.option("--no-color", is_flag=True, help="Disable colored output.")
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON on stdout.")
@click.option(
    "--only", type=StepRange(), default=frozenset(), help="Run only these steps, such as 1-6."
)
@click.option(
    "--slow", type=click.FloatRange(0, 60), default=0.0, help="Seconds to pause between steps."
)
def demo(
    *,
    home: Path,
    keep: bool,
    clean: bool,
    manual: bool,
    no_color: bool,
    as_json: bool,
    only: frozenset[int],
    slow: float,
) -> int:
    """Run and test a three-node demo mesh on this host.

    The nodes listen on 127.0.0.1 to 127.0.0.3.
    """
    if clean:
        return _clean_previous_demo(home)
    if manual:
        check_stdin_is_terminal()
    color = not no_color and sys.stdout.isatty()
    return _run_demo_steps(
        DemoOptions(home, keep, manual, json=as_json, color=color, slow_s=slow, only=only)
    )


def run_demo(argv: Sequence[str]) -> int:
    """Run the demo with `argv`; return its exit status."""
    try:
        status: int = demo.main(list(argv), prog_name="certmesh demo", standalone_mode=False)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.exceptions.Abort, KeyboardInterrupt:
        click.echo("interrupted; stopped all demo processes", err=True)
        return Exit.INTERRUPTED
    return status


def _clean_previous_demo(home: Path) -> int:
    try:
        removed = remove_workdir(home)
    except StepError as error:
        click.echo(f"{error.reason}\n    do    {error.hint}", err=True)
        return Exit.FAILED
    click.echo(f"{home}: stopped and removed" if removed else f"{home}: nothing to remove")
    return Exit.OK


def _run_demo_steps(options: DemoOptions) -> int:
    display = DemoProgressPrinter(json=options.json, color=options.color)
    display.print_line(
        f"certmesh demo: three nodes on 127.0.0.1 to 127.0.0.3, state in {options.home} "
        "(nothing else on this machine changes)\n"
    )
    started_ms = boottime_ms()
    try:
        workdir = create_workdir(options.home)
        check_ports_free(workdir)
    except StepError as error:
        display.print_step_failed(0, "prepare", error, 0.0)
        failure = StepResult(0, "prepare", False, 0.0, error.reason)  # noqa: FBT003 (a record)
        return _report_results(display, options, [failure], started_ms)
    ctx = DemoContext(options, display, workdir, *build_nodes(workdir))
    try:
        results = run_steps(ctx)
        _print_next_steps(ctx, results)
    finally:
        if not options.keep:
            stop_demo_processes(workdir)
    return _report_results(display, options, results, started_ms)


def _print_next_steps(ctx: DemoContext, results: list[StepResult]) -> None:
    """After a successful run with `--keep`, print commands for exploring the mesh."""
    if not ctx.options.keep or not all(result.passed for result in results):
        return
    ctx.display.print_line()
    for node in ctx.nodes:
        ctx.display.print_details(f"certmesh --home {node.home} status")
    ctx.display.print_details("to stop and remove the demo:  make demo-clean")


def _report_results(
    display: DemoProgressPrinter, options: DemoOptions, results: list[StepResult], started_ms: int
) -> int:
    passed = sum(result.passed for result in results)
    failed = len(results) - passed
    took_s = (boottime_ms() - started_ms) / 1000
    display.print_line(f"\n{passed} of {len(results)} steps passed in {took_s:.1f} s.")
    if options.json:
        steps = [
            {
                "n": result.number,
                "name": result.name,
                "ok": result.passed,
                "took_s": round(result.took_s, 3),
                "detail": result.detail,
            }
            for result in results
        ]
        report = {"schema": "certmesh.demo/1", "steps": steps, "passed": passed, "failed": failed}
        click.echo(json.dumps(report))
    return Exit.OK if failed == 0 else Exit.FAILED
