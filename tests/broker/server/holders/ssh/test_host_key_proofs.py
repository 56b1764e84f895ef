"""Proofs made with host key files as ssh-keygen writes them."""

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.certfiles.ssh_proof import sign_proof, verify_proof
from broker.wire.people.ssh_formats import hash_public_key
from tests.support.services.third_party_programs import find_program_or_skip_test


def generate_key(file: Path, *options: str) -> Path:
    subprocess.run(
        (find_program_or_skip_test("ssh-keygen"), "-q", "-N", "", "-f", file, *options), check=True
    )
    return file


@pytest.mark.parametrize("options", ["-t ed25519", "-t ecdsa -m PEM", "-t rsa -b 2048"])
def test_proof_is_valid_only_for_its_subject(tmp_path: Path, options: str) -> None:
    file = generate_key(tmp_path / "key", *options.split())
    proof = sign_proof(file.read_bytes(), "mesh nas")
    assert verify_proof(proof, "mesh nas") == hash_public_key(Path(f"{file}.pub").read_text())
    assert verify_proof(proof, "mesh cedar") is None
    for signature in ("", "?", "é", proof.signature[4:]):
        assert verify_proof(replace(proof, signature=signature), "mesh nas") is None


def test_public_or_missing_key_gives_no_proof(tmp_path: Path) -> None:
    public = Path(f"{generate_key(tmp_path / 'key', '-t', 'ed25519')}.pub").read_bytes()
    assert [sign_proof(content, "mesh nas") for content in (public, b"")] == [None, None]
