"""The site, the packages' manual and the man pages have what the repository only indexes."""

import shutil

import pytest

from broker.common.runtime.log_events import EventName
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.reasons import Reason
from contrib.generate import full_reference, manual, reference, screens
from contrib.generate.documents import DOCS
from contrib.generate.openapi_files import apis_by_file_name

ROUTES = [f"{r.method} {r.path}" for _, routes in apis_by_file_name().values() for r in routes]


def list_options(context):
    records = (param.get_help_record(context) for param in context.command.params)
    return [names for names, text in filter(None, records) if text]


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    docs = tmp_path_factory.mktemp("manual")
    shutil.copytree(DOCS / "reference", docs / "reference")
    full_reference.fill_in(docs, screens.render_example_output())
    return {page.stem: page.read_text() for page in docs.glob("reference/*.md")}


def test_built_manual_has_every_command_with_its_options(pages):
    sections = dict(part.split("\n", 1) for part in pages["commands"].split("\n### ")[1:])
    for context in reference.iter_commands():
        section = sections[context.command_path].replace(r"\|", "|")
        assert [names for names in list_options(context) if names not in section] == []
    assert "$ certmesh host list\nHOST" in sections["certmesh host list"]


def test_built_manual_has_every_route_and_log_event(pages):
    assert [route for route in ROUTES if f"| `{route}` |" not in pages["http"]] == []
    assert [event for event in EventName if f"| `{event}` |" not in pages["metrics"]] == []


def test_built_manual_has_every_problem_code_and_reason(pages):
    assert [code for code in ProblemCode if f"### `{code}`" not in pages["problems"]] == []
    assert [reason for reason in Reason if f"| `{reason}` |" not in pages["errors"]] == []


def test_man_pages_have_every_command_with_its_options():
    found = manual.render_man_pages()
    for context in reference.iter_commands():
        page = found[f"certmesh-{context.command_path.split()[1]}.1"].replace(r"\-", "-")
        _, is_listed, rest = page.partition(rf"\fB{context.command_path}\fR")
        section = rest.partition("\n.SS ")[0]
        assert is_listed, context.command_path
        assert [names for names in list_options(context) if names not in section] == []


def test_man_page_of_the_api_has_every_route():
    page = manual.render_api_page().replace(r"\-", "-")
    assert [route for route in ROUTES if rf"\fB{route}\fR" not in page] == []
