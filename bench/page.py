"""`python -m bench.page`: regenerate the tables in docs/contributing/benchmarks.md."""

import sys
from pathlib import Path

from bench.report import BenchmarkReport, BenchmarkResult, is_benchmark_target_met, read

PAGE = Path("docs/contributing/benchmarks.md")
END = "<!-- end -->"
MARKS = {None: "", True: "yes", False: "**no**"}


def replace_markdown_table(page: Path, name: str, table: str) -> str:
    """Return the page's text with `table` between `<!-- name -->` and the end marker.

    Raises:
        ValueError: A marker is missing.
    """
    before, mark, rest = page.read_text().partition(f"<!-- {name} -->")
    _, end, after = rest.partition(END)
    if not mark or not end:
        raise ValueError(f"{page} has no markers for {name}")
    return f"{before}{mark}\n{table}\n{end}{after}"


def format_results_as_markdown(report: BenchmarkReport) -> str:
    """Return the commit, machine description and results as Markdown."""
    machine = ", ".join(f"{name} {value}" for name, value in report.machine.items())
    rows = sorted(report.results, key=lambda row: (row.target is None, row.name))
    is_one_run = all(row.commit == report.commit for row in rows)
    when = "Measured" if is_one_run else "Measured in several runs, most recently"
    lines = [
        f"{when} at commit `{report.commit}`. Machine: {machine}.",
        "",
        "| Benchmark | Median | Target | Met | Range (runs) | Notes |",
        "|---|---|---|---|---|---|",
        *(_format_table_row(row) for row in rows),
    ]
    return "\n".join(lines)


def _format_table_row(row: BenchmarkResult) -> str:
    bound = "" if row.target is None else f"{'≤' if row.better == 'lower' else '≥'} {row.target:g}"
    low, high = row.spread
    spread = f"{low:.4g} .. {high:.4g} ({row.runs})"
    unit = "" if row.unit == "ratio" else f" {row.unit}"
    value = f"{row.value:.4g}{unit}"
    return (
        f"| `{row.name}` | {value} | {bound} | {MARKS[is_benchmark_target_met(row)]} | {spread} | "
        f"{row.note} |"
    )


def main() -> int:
    report = read()
    PAGE.write_text(replace_markdown_table(PAGE, "figures", format_results_as_markdown(report)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
