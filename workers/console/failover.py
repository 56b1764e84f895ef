"""API routes for standbys, promotion, split-brain conflict reviews and recovery drills."""

from broker.wire import failover as wire
from broker.wire.base import Ack
from broker.wire.console_api import PromoteStandbyBody, RecordDrillResultBody, StepDownBody
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

ROLE_CHANGE_TIMEOUT_MS = 15_000
"""A role change is one transaction, but the disk may be very slow."""
LIMIT_REVIEWS = IntQueryParameter(name="limit", summary="Maximum number of conflicts.", default=500)


FAILOVER_ROUTES = (
    Route(
        method="GET",
        path="/v1/standbys",
        summary="Get the failover order and this node's position in it.",
        build_request=make_broker_request_builder(wire.ListStandbys),
        reply=wire.StandbyListView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/standbys/{host}",
        summary="Nominate a member as a standby, which gives it the CA key.",
        build_request=make_broker_request_builder(wire.NominateStandby),
        reply=Ack,
        scope="uid",  # the nominee will be able to sign as the CA
    ),
    Route(
        method="DELETE",
        path="/v1/standbys/{host}",
        summary="Remove a standby or withdraw its nomination.",
        build_request=make_broker_request_builder(wire.RemoveStandby),
        reply=Ack,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/standby/promote",
        summary="Promote this node to primary, or confirm a caretaker. Supports dry_run.",
        body=PromoteStandbyBody,
        build_request=make_broker_request_builder(wire.PromoteNode),
        reply=wire.PromotionAnswer,
        timeout_ms=ROLE_CHANGE_TIMEOUT_MS,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/standby/step-down",
        summary="Hand the primary role over to a standby.",
        body=StepDownBody,
        build_request=make_broker_request_builder(wire.StepDown),
        reply=wire.StepDownAnswer,
        timeout_ms=ROLE_CHANGE_TIMEOUT_MS,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/standby/sync",
        summary="Synchronize the journal with the primary now.",
        build_request=make_broker_request_builder(wire.TriggerRosterSync),
        reply=Ack,
        scope="admin",
    ),
    Route(
        method="GET",
        path="/v1/reviews",
        summary="List the merge conflicts that need review.",
        build_request=lambda request: wire.ListMergeConflictReviews(
            limit=request.get_int_query_parameter("limit"), match=request.query.get("match", "")
        ),
        reply=wire.MergeConflictListView,
        scope="read",
        query=(
            LIMIT_REVIEWS,
            StrQueryParameter(name="match", summary="Only reviews with this subject or ID prefix."),
        ),
    ),
    Route(
        method="POST",
        path="/v1/reviews/{id}/close",
        summary="Mark a merge conflict as reviewed.",
        build_request=make_broker_request_builder(
            wire.CloseMergeConflictReview, path={"id": "review_id"}
        ),
        reply=Ack,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/drills",
        summary="Record the result of a drill for the dashboard.",
        body=RecordDrillResultBody,
        build_request=make_broker_request_builder(wire.RecordDrillResult),
        reply=Ack,
        scope="admin",
    ),
)
