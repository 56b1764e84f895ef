"""The versions and the manual that go into the packages."""

import re
from datetime import date

import pytest

from contrib.packages import manual, targets, versions


def read_openssl_series(target: str) -> str:
    (openssl,) = (pin for pin in targets.read_pins(target) if pin.name == "openssl")
    return openssl.version.rpartition(".")[0]


def test_amd64_openssl_had_long_term_support_when_it_was_locked():
    locked_on = date.fromisoformat(targets.read_lock_date())
    assert read_openssl_series("amd64") == versions.choose_openssl_series(locked_on)


@pytest.mark.parametrize("target", targets.TARGETS)
def test_manual_names_the_locked_openssl(target):
    page = (manual.DOCS / "reference/platforms.md").read_text()
    assert f"| {target} | {read_openssl_series(target)} |" in page


def test_lock_chooses_long_term_support_and_fails_after_its_end():
    assert versions.choose_openssl_series(date(2026, 6, 1)) == "3.5"  # 3.6 was supported then
    assert versions.choose_openssl_series(date(2030, 4, 7)) == "3.5"
    with pytest.raises(targets.BuildError, match="openssl_support"):
        versions.choose_openssl_series(date(2030, 4, 8))


def test_withdrawn_sqlite_is_the_last_resort():
    assert versions.choose_sqlite({"3.51.3", "3.52.0", "3.100.0"}) == "3.100.0"
    assert versions.choose_sqlite({"3.51.3", "3.52.0"}) == "3.51.3"
    assert versions.choose_sqlite({"3.51.2", "3.52.0"}) == "3.52.0"
    with pytest.raises(targets.BuildError):
        versions.choose_sqlite({"3.51.2"})


def test_packaged_manual_has_working_links_and_no_pages_for_contributors(tmp_path):
    manual.copy(docs := tmp_path / "docs")
    assert not (docs / "contributing").exists()
    assert "](guides/tutorial.md)" in (docs / "README.md").read_text()
    for page in docs.rglob("*.md"):
        text = page.read_text()
        assert "certmesh-tests" not in text, page
        for file in re.findall(r"]\(([^)#:\s]+)[)#]", text):
            assert (page.parent / file).exists(), (page, file)
