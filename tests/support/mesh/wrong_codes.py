"""Join an in-process mesh with right and wrong TOTP codes, each from a new address."""

import itertools

import pytest

from broker.common.errors import BadCredentialError
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    JoinAnswer,
    SetTOTPEnrollmentOpen,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.in_process_broker import make_csr, make_join_request
from tests.support.mesh.totp import generate_totp_code

LIMIT = 100
"""The number in docs/reference/security.md."""
PROBLEM = "enrollment.wrong_codes"
SOURCES = (f"10.66.{n // 250}.{n % 250 + 1}" for n in itertools.count())


def get_code(node, offset_s=0):
    return generate_totp_code(node.broker.subsystems.authority.keys.totp_secret, offset_s)


def guess(node, count, field="totp_code"):
    valid = {get_code(node, offset_s) for offset_s in (-30, 0, 30)}
    wrong = min({"000000", "000001", "000002", "000003"} - valid)
    for source in itertools.islice(SOURCES, count):
        request = make_join_request("mallory", b"", source=source, **{field: wrong})
        with pytest.raises(BadCredentialError):
            node.ask(Service.GATEWAY, request, JoinAnswer)


def join(node, host, offset_s=0):
    source = next(SOURCES)
    request = make_join_request(
        host, make_csr(host), totp_code=get_code(node, offset_s), source=source, addresses=(source,)
    )
    return node.ask(Service.GATEWAY, request, JoinAnswer)


def set_open(node, *, is_open=True, **fields):
    request = SetTOTPEnrollmentOpen(is_open, "ann", **fields)
    return node.ask(Service.CONSOLE, request, EnrollmentView)


def list_problems(node):
    problems = node.ask(Service.CONSOLE, GetStatus(), StatusView).problems
    return [problem for problem in problems if problem.code == PROBLEM]
