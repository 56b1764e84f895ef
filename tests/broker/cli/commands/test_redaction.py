"""`redact` removes secrets from bug reports and keeps diagnostic values."""

import pytest

from broker.cli.commands.bugreport.redaction import redact_secrets

PEM = "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMGByqGSM49\n"


@pytest.mark.parametrize(
    "secret",
    [
        f"{PEM}-----END PRIVATE KEY-----",
        PEM,  # truncated, with no END line
        "cm1:eyJhZGRyZXNzZXMiOlsi",
        "cmt_3q2-7wAAAAAAAAAAAAAAAAAAAAAA",
        "otpauth://totp/home?secret=DQRHU2IT",
        "hunter2:pw@smtp.example.org",
        "Bearer abc.def",
        "WvZ7y3h_dKq0aTt1rUuXx2",
    ],
)
def test_redact_removes_values_matching_secret_patterns(secret: str) -> None:
    result = redact_secrets(f"smtp://{secret} sent" if "@" in secret else f"before {secret} after")
    assert secret not in result
    assert "MIGH" not in result


@pytest.mark.parametrize("word", ["password", "passphrase", "secret", "token", "client_secret"])
def test_redact_removes_values_of_secret_keys(word: str) -> None:
    for line in (f"{word}=correct", f'{word} = "correct"', f'{{"{word}": "correct"}}'):
        assert "correct" not in redact_secrets(line)


def test_redact_removes_known_secrets_in_hex_and_base64() -> None:
    value = bytes(range(200, 216))
    forms = (value.hex(), "yMnKy8zNzs/Q0dLT1NXW1w", "yMnKy8zNzs_Q0dLT1NXW1w")
    for form in forms:
        assert redact_secrets(f"x {form} y", [value]) == "x [removed] y"
    assert redact_secrets("a hunter2hunter2", [b"hunter2hunter2\n"]) == "a [removed]"


@pytest.mark.parametrize(
    "needed",
    [
        "9f3a41c207deb8aa9f3a41c207deb8aa9f3a41c207deb8aa9f3a41c207deb8aa",
        '"serial":"62273a88ebfd484ceddc58224927937e"',
        "/home/Ada/.local/state/certmesh/certs/atlas/v0001/cert.pem",
        "2026-12-18T15:01:04.308Z gateway listener.opened 0.0.0.0:7642",
        "certmesh-home-vm-20261218T150604Z.cmbackup",
    ],
)
def test_redact_keeps_fingerprints_serials_and_paths(needed: str) -> None:
    assert redact_secrets(needed, [b"unrelated value"]) == needed
