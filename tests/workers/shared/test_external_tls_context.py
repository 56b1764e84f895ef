"""Tests for loading a user-supplied CA file for external HTTPS servers."""

import ssl
from pathlib import Path

import pytest

from broker.certfiles.pem import WEB_PAGE
from broker.pki.authority import der_to_pem
from tests.support.pki.factories import authority
from workers.shared.peers import external_post

FORMS = {
    "DER": lambda: authority().root,
    "UTF-16": lambda: der_to_pem(authority().root).encode("utf-16"),
    "PEM": lambda: der_to_pem(authority().root).encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_ca_file_can_be_der_pem_or_utf16_pem(tmp_path: Path, form: str) -> None:
    """Browsers save DER, and Windows PowerShell writes UTF-16."""
    file = tmp_path / "ca.crt"
    file.write_bytes(FORMS[form]())
    assert external_post.build_tls_context(file).get_ca_certs(binary_form=True) == [
        authority().root
    ]


def test_ca_file_without_a_certificate_is_rejected_with_its_detected_type(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text("<html>sign in first</html>")
    with pytest.raises(OSError, match=WEB_PAGE):
        external_post.build_tls_context(file)
    assert isinstance(external_post.build_tls_context(None), ssl.SSLContext)
