"""Check the docs' section markers, settings and links against the code."""

import re
from pathlib import Path

import pytest

from bench import report
from broker.server.monitoring.health.rules import RULES
from contrib.generate import figures, problems
from contrib.generate.documents import (
    DOCS,
    GENERATED_PAGES,
    ROOT,
    get_doc_section_generators,
)
from contrib.generate.reference import find_undocumented_settings
from contrib.site import contents
from tests.support.documented_commands import OMISSION, DocumentedCommand

DOCUMENTS = [ROOT / "README.md", *sorted(DOCS.rglob("*.md")), *sorted(ROOT.glob("tests/**/*.md"))]


def test_every_section_generator_is_used_by_a_page() -> None:
    texts = "".join(path.read_text() for path in GENERATED_PAGES)
    assert [
        name for name in get_doc_section_generators("") if f"<!-- {name} -->" not in texts
    ] == []


def test_every_figure_is_from_this_release_and_has_one_place() -> None:
    runs = report.read().values()
    roles = [f"{role}_{name}" for role in figures.ROLES for name in figures.ROLE_FIGURES]
    shown = [*roles, *(name for table in figures.TABLES.values() for name in table)]
    measured = [result.name for run in runs for result in run.results]
    assert sorted([*shown, *figures.REGRESSION_CHECKS]) == sorted(measured)
    assert {run.release.rpartition(".")[0] for run in runs} == {
        report.get_release().rpartition(".")[0]
    }


def test_every_setting_has_a_description() -> None:
    """Write the description of a new setting directly in docs/reference/settings.md."""
    assert find_undocumented_settings((DOCS / "reference" / "settings.md").read_text()) == {}


def test_every_alert_event_of_a_problem_has_its_timing() -> None:
    """Add a new event to `EVENT_TIMING` in contrib/generate/problems.py."""
    events = {rule.alert for rule in RULES.values() if isinstance(rule.alert, str)}
    assert events == set(problems.EVENT_TIMING)


def test_every_page_has_one_place_in_the_sidebar() -> None:
    """List a new page in docs/README.md or docs/recipes/README.md."""
    sections = [contents.read_topics(DOCS, s) for s in ("Guides", "Reference", "Contributing")]
    listed = [
        DOCS / f"{page}.md"
        for groups in (*sections, contents.read_recipes(DOCS))
        for pages in groups.values()
        for page in pages
    ]
    assert sorted(listed) == sorted(set(DOCS.rglob("*.md")) - set(DOCS.rglob("README.md")))


def test_examples_show_whole_lines_of_output() -> None:
    """Only an invite is shortened, because it has hundreds of characters."""
    texts = "".join(path.read_text() for path in DOCUMENTS)
    blocks = re.findall(r"```(?:console|text)\n(.*?)```", texts, re.DOTALL)
    lines = {line.strip() for block in blocks for line in block.splitlines()} - {OMISSION}
    output = [line for line in lines if not re.match(r"\w*\$ |cm1:", line)]
    assert [line for line in output if OMISSION in line] == []


@pytest.mark.parametrize(
    ("documented", "printed", "matches"),
    [
        ("birch  current  3 s ago  11  9afbfd37", "birch current now 7 0123abcd", True),
        ("valid until 2027-01-02T22:07:22Z", "valid until 2031-05-06T01:02:03Z", True),
        ("sha256" + " 1a0a" * 16, "sha256" + " b65c" * 16, True),
        ("birch  current  3 s ago  11  9afbfd37", "birch stale 3 s ago 11 9afbfd37", False),
        ("enforced by 2 of 2 hosts", "enforced by 1 of 2 hosts", False),
        ("enforced by 2 of 2 hosts", "not enforced by 2 of 2 hosts", False),
        ("forward_auth 127.0.0.1:7649 {", "forward_auth 10.77.0.1:7649 {", False),
    ],
)
def test_documented_output_may_differ_only_in_varying_values(documented, printed, matches) -> None:
    command = DocumentedCommand("atlas", "certmesh", (OMISSION, documented))
    assert command.find_missing_output_lines(printed) == ([] if matches else [documented])


def test_make_targets_in_readme_exist() -> None:
    shown = set(
        re.findall(
            r"^make ([a-z][a-z-]+)", _extract_code_snippets(ROOT / "README.md"), re.MULTILINE
        )
    )
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert {"demo", "test"} <= shown <= targets


def _extract_code_snippets(path: Path) -> str:
    """Return a page's code blocks and inline code, one per line."""
    text = path.read_text()
    blocks = re.findall(r"```[a-z]*\n(.*?)```", text, re.DOTALL)
    spans = re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    return "\n".join([*blocks, *(" ".join(span.split()) for span in spans)])


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_relative_links_and_anchors_resolve(path: Path) -> None:
    links = re.findall(r"\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]*))?\)", _text_without_code_blocks(path))
    broken = [link for link in links if not _does_link_target_exist(path, *link)]
    assert broken == []


def _does_link_target_exist(source: Path, name: str, anchor: str) -> bool:
    target = source.parent / name if name else source
    return target.exists() and (not anchor or anchor in _list_heading_anchors(target))


def _list_heading_anchors(path: Path) -> list[str]:
    """Return the anchors that GitHub and the docs site generate for a page's headings."""
    headings = re.findall(r"^#+ (.*)$", _text_without_code_blocks(path), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]


def _text_without_code_blocks(path: Path) -> str:
    return re.sub(r"^```.*?^```", "", path.read_text(), flags=re.DOTALL | re.MULTILINE)
