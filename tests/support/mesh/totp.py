"""Generate TOTP codes and rotate the secret."""

import base64
import re

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.hotp import HOTP
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.server.authority.keys.state import TOTP_ROTATION_TTL_MS
from broker.server.rules.pki.totp import DIGITS
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    FinishTOTPRotation,
    StartTOTPRotation,
    TOTPRotationView,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
)
from tests.support.mesh.in_process_mesh import InProcessNode


def current_totp_code(broker: InProcessBroker, offset_s: int = 0) -> str:
    """Return the TOTP code for the current time plus `offset_s`."""
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s() + offset_s).decode()


def start_totp_rotation(broker: InProcessBroker | InProcessNode) -> bytes:
    """Start a TOTP rotation and return the new secret."""
    view = broker.ask(Service.CONSOLE, StartTOTPRotation("ann"), TOTPRotationView)
    assert view.totp_uri.startswith("otpauth://totp/")
    # The label has a timestamp: authenticator apps overwrite entries with the same name.
    assert re.search(r"home%20\d{4}-\d\d-\d\d%20\d\d%3A\d\d\?", view.totp_uri)
    assert view.ttl_s == TOTP_ROTATION_TTL_MS // 1000
    return base64.b32decode(view.totp_key.replace(" ", ""))


def confirm_totp_rotation(broker: InProcessBroker | InProcessNode, code: str) -> EnrollmentView:
    """Confirm the pending rotation with a code."""
    return broker.ask(Service.CONSOLE, FinishTOTPRotation(code, "ann"), EnrollmentView)


def generate_totp_code(secret: bytes, offset_s: int = 0) -> str:
    """Return the TOTP code for this secret at the current time plus `offset_s`."""
    return TOTP(secret, 6, hashes.SHA1(), 30).generate(wall_clock_s() + offset_s).decode()


def rotate_totp_secret(broker: InProcessBroker | InProcessNode) -> bytes:
    """Start and confirm a rotation, and return the new secret."""
    secret = start_totp_rotation(broker)
    confirm_totp_rotation(broker, generate_totp_code(secret))
    return secret


def totp_code_for_step(secret: bytes, step: int) -> str:
    """Return the TOTP code for this time step."""
    return HOTP(secret, DIGITS, SHA1()).generate(step).decode()
