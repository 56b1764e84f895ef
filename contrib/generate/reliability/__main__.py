"""Generate the reliability tables, or list the tests for a mark."""

import argparse
import sys

from contrib.generate.reliability.doc_tables import (
    PAGES,
    find_untested_faults_and_guarantees,
    update_generated_tables,
)
from contrib.generate.reliability.marks import (
    collect_coverage_annotations,
    files_with_misplaced_marks,
    group_tests_by_mark,
)


def main() -> int:
    """Run the command. Return 1 if a test is missing."""
    parser = argparse.ArgumentParser(
        prog="python -m contrib.generate.reliability", description=__doc__
    )
    parser.add_argument("--write", action="store_true", help="regenerate the tables in the docs")
    parser.add_argument("--open", action="store_true", help="list rows and promises without a test")
    parser.add_argument("--show", metavar="MARK", help='list tests for a mark: "row 14", "P12"')
    args = parser.parse_args()
    if args.open:
        return _print_lines_and_get_exit_status(
            [
                *find_untested_faults_and_guarantees(),
                *(
                    f"mark outside a test docstring: {path}"
                    for path in files_with_misplaced_marks()
                ),
            ]
        )
    if args.show:
        tests = group_tests_by_mark(collect_coverage_annotations()).get(args.show, ())
        _print_lines_and_get_exit_status(list(tests))
        return 0 if tests else 1
    if args.write:
        for page in PAGES:
            page.write_text(
                update_generated_tables(page.read_text(encoding="utf-8")), encoding="utf-8"
            )
    return 0


def _print_lines_and_get_exit_status(lines: list[str]) -> int:
    for line in lines:
        sys.stdout.write(line + "\n")
    return 1 if lines else 0


if __name__ == "__main__":
    raise SystemExit(main())
