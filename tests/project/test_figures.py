"""The manual gets its figures only from one run of all the benchmarks."""

import msgspec
import pytest

from bench import report
from contrib.generate import figures
from contrib.generate.documents import regenerate_doc_page

MACHINE = "4 cores (Example) with Python 3.15.1"
PAGE = "".join(f"<!-- {name} -->\nearlier\n<!-- end -->\n" for name in figures.get_generators())


@pytest.fixture
def save_results(tmp_path, monkeypatch):
    """Return a function that saves one run, except for the given fields of one benchmark."""
    saved = report.read()
    one_run = {
        name: report.BenchmarkRun("1.0.0", "aaaaaaa", MACHINE, run.results)
        for name, run in saved.items()
    }
    monkeypatch.setattr(report, "RESULTS", tmp_path / "results.json")

    def save(**fields):
        odd = msgspec.structs.replace(one_run["timer"], **fields)
        report.RESULTS.write_bytes(msgspec.json.encode(one_run | {"timer": odd}))

    return save


def test_results_of_one_run_replace_every_figure(save_results):
    save_results()
    page = regenerate_doc_page(PAGE)
    assert "earlier" not in page
    assert f"Measured on {MACHINE}." in page


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("release", "0.9.0"),
        ("commit", "bbbbbbb"),
        ("machine", MACHINE.replace("3.15.1", "3.14.8")),
        ("machine", MACHINE.replace("4 cores", "2 cores")),
    ],
)
def test_mixed_results_replace_no_figure(save_results, field, value):
    save_results(**{field: value})
    assert regenerate_doc_page(PAGE) == PAGE
    assert value in figures.describe_mixture(report.read())


def test_mixed_results_do_not_hold_back_other_sections(save_results):
    save_results(commit="bbbbbbb")
    assert "earlier" not in regenerate_doc_page("<!-- exits -->\nearlier\n<!-- end -->\n")
