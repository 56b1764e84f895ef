"""API routes for the mesh policy and the TOTP enrollment secret."""

from broker.wire import enrollment
from broker.wire.console_api import ConfirmTOTPCodeBody
from broker.wire.policy import GetPolicy, PolicyView, SetPolicy, SetPolicyBody
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import Route

POLICY_SCAN_TIMEOUT_MS = 30_000
"""Checking 100,000 members takes seconds, since the scan yields to other requests."""


POLICY_ROUTES = (
    Route(
        method="GET",
        path="/v1/ca/policy",
        summary="Get the policy and the members that no longer satisfy it.",
        build_request=make_broker_request_builder(GetPolicy),
        reply=PolicyView,
        timeout_ms=POLICY_SCAN_TIMEOUT_MS,
        scope="admin",
    ),
    Route(
        method="PUT",
        path="/v1/ca/policy",
        summary="Change the policy. Supports dry_run.",
        body=SetPolicyBody,
        build_request=make_broker_request_builder(SetPolicy),
        reply=PolicyView,
        timeout_ms=POLICY_SCAN_TIMEOUT_MS,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/enrollment/totp/rotate",
        idempotent=False,
        summary="Generate a new TOTP enrollment secret. It is returned only once.",
        build_request=make_broker_request_builder(enrollment.StartTOTPRotation),
        reply=enrollment.TOTPRotationView,
        scope="uid",
    ),
    Route(
        method="POST",
        path="/v1/enrollment/totp/confirm",
        summary="Confirm the new TOTP secret with a code, which invalidates the old secret.",
        body=ConfirmTOTPCodeBody,
        build_request=make_broker_request_builder(enrollment.FinishTOTPRotation),
        reply=enrollment.EnrollmentView,
        scope="uid",
    ),
)
