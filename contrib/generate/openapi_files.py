"""Generate docs/openapi*.json. `make generate` runs this module."""

from collections.abc import Mapping
from pathlib import Path

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from workers.console.service import build_admin_api_routes
from workers.gateway.routes import ENROLL_ROUTES, MESH_ROUTES
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.openapi import (
    ENROLL,
    LOCAL,
    MESH,
    APIInfo,
    build_openapi_document,
    encode_openapi_document,
)
from workers.shared.httpserver.routes import Route

DOCS = Path(__file__).parents[2] / "docs"


def apis_by_file_name() -> Mapping[str, tuple[APIInfo, tuple[Route, ...]]]:
    """Map each OpenAPI file name to the API's metadata and routes."""
    unused = Path("/nonexistent")
    health = HealthHandler().routes()
    return {
        "openapi.json": (LOCAL, build_admin_api_routes(Settings(), Paths(unused, unused, unused))),
        "openapi-enroll.json": (ENROLL, ENROLL_ROUTES + health),
        "openapi-mesh.json": (MESH, MESH_ROUTES + health),
    }


def generate_openapi_documents() -> Mapping[str, bytes]:
    """Return the encoded OpenAPI documents, keyed by file name."""
    return {
        name: encode_openapi_document(build_openapi_document(info, routes))
        for name, (info, routes) in apis_by_file_name().items()
    }


if __name__ == "__main__":
    for name, text in generate_openapi_documents().items():
        (DOCS / name).write_bytes(text)
