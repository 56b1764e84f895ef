"""The addresses in `[project.urls]` reach the pages and the packages, which also do without."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager

from contrib import project_urls
from contrib.generate import contacts
from contrib.generate.documents import GENERATED_PAGES, ROOT, regenerate_doc_page
from contrib.packages import formats, targets, tree

SOURCE = "https://forge.example/certmesh"
FORM = "https://forge.example/certmesh/security"
MAILBOX = "security@certmesh.example"


@pytest.fixture
def fill_in(tmp_path, monkeypatch):
    """Return a function that replaces the table's entries in a copy of pyproject.toml."""
    original = project_urls.PYPROJECT.read_text()
    monkeypatch.setattr(project_urls, "PYPROJECT", tmp_path / "pyproject.toml")

    def write(**urls):
        entries = "".join(f'{key} = "{url}"\n' for key, url in urls.items())
        text, count = re.subn(r"(?m)^(\[project\.urls]\n)(.+\n)*", rf"\1{entries}", original)
        assert count == 1
        project_urls.PYPROJECT.write_text(text)

    return write


def render_pages() -> dict[str, str]:
    """Return the pages with an address, as `make generate` would write them."""
    marks = [f"<!-- {name} -->" for name in contacts.get_generators()]
    return {
        str(page.relative_to(ROOT)): regenerate_doc_page(page.read_text())
        for page in GENERATED_PAGES
        if any(mark in page.read_text() for mark in marks)
    }


def find_pages_with(address: str) -> set[str]:
    return {name for name, text in render_pages().items() if f"<{address}>" in text}


def read_deb_fields(directory: Path) -> dict[str, str]:
    tree.put(directory / "tree/usr/bin/certmesh", b"content")
    amd64 = targets.TARGETS["amd64"]
    deb = formats.pack_deb(directory / "tree", amd64, "1-1", directory, compress=False)
    control = subprocess.check_output(("dpkg-deb", "--field", deb), text=True)
    return dict(re.findall(r"(?m)^([\w-]+): ?(.*)$", control))


def test_pages_show_the_current_addresses():
    """Run `make generate` after changing `[project.urls]`."""
    assert [
        name for name, text in render_pages().items() if (ROOT / name).read_text() != text
    ] == []


@pytest.mark.parametrize(("contact", "shown"), [(FORM, FORM), (f"mailto:{MAILBOX}", MAILBOX)])
def test_addresses_reach_the_pages(fill_in, contact, shown):
    fill_in(Source=SOURCE, Security=contact)
    assert find_pages_with(SOURCE) == {
        "README.md",
        "docs/CONTRIBUTING.md",
        "docs/guides/install.md",
        "docs/guides/troubleshooting.md",
    }
    assert find_pages_with(shown) == {"docs/SECURITY.md"}


def test_pages_have_whole_sentences_without_the_addresses(fill_in):
    fill_in()
    for render in contacts.get_generators().values():
        assert re.fullmatch(r"[A-Z][\w ,]+\w\.", render())


def test_addresses_reach_the_metadata_of_the_wheel(fill_in, tmp_path):
    fill_in(Source=SOURCE, Security=FORM)
    metadata = ProjectMetadata(str(tmp_path), PluginManager())
    assert metadata.core.urls == {"Source": SOURCE, "Security": FORM}


@pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="dpkg-deb is not installed")
def test_debian_package_has_the_addresses_only_once_they_are_known(fill_in, tmp_path):
    fill_in()
    assert "Homepage" not in read_deb_fields(tmp_path / "without")
    fill_in(Source=SOURCE, Security=f"mailto:{MAILBOX}")
    fields = read_deb_fields(tmp_path / "with")
    assert fields["Homepage"] == SOURCE
    assert fields["Maintainer"].endswith(f"<{MAILBOX}>")


@pytest.mark.parametrize(
    ("key", "url"), [("Source", ""), ("Source", "https://a b"), ("Security", MAILBOX)]
)
def test_malformed_address_is_refused_by_its_key(fill_in, key, url):
    fill_in(**{key: url})
    with pytest.raises(ValueError, match=f"project.urls.{key}"):
        project_urls.read()
