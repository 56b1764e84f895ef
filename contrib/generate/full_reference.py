"""Fill the long reference sections into a copy of the manual, for the site or a package.

The repository has only an index or a pointer in their place, because they repeat `--help`, the
OpenAPI documents and docstrings. `make docs` runs `python -m contrib.generate.full_reference DIR`.
The packages' build imports this module, so it may need only the runtime's dependencies.
"""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from contrib.generate import problems, reference
from contrib.generate.markdown_tables import replace_sections


def fill_in(manual: Path, transcripts: Mapping[str, str]) -> None:
    """Rewrite the pages in `manual`. `transcripts` has the example output of command lines."""
    pages: dict[str, dict[str, Callable[[], str]]] = {
        "commands.md": {"commands": partial(reference.render_cli_command_reference, transcripts)},
        "errors.md": {"reasons": reference.render_reasons_table},
        "http.md": {
            "routes-local": partial(reference.render_api_route_table, "openapi.json"),
            "routes-enroll": partial(reference.render_api_route_table, "openapi-enroll.json"),
            "routes-mesh": partial(reference.render_api_route_table, "openapi-mesh.json"),
        },
        "metrics.md": {"log-events": reference.render_log_events_table},
        "problems.md": {"command-warnings": problems.render_command_warnings},
    }
    for name, generators in pages.items():
        page = manual / "reference" / name
        text = replace_sections(page.read_text(encoding="utf-8"), generators)
        page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    from contrib.generate import screens  # runs commands against the tests' fake console

    fill_in(Path(sys.argv[1]), screens.render_example_output())
