"""Paths of the enrollment port for callers that must not pay for importing its messages."""

MESH_INFO = "/v1/mesh"
ROOT_PEM = "/v1/ca.pem"
