"""The domain that examples and hints use for a name that the user has yet to choose."""

from collections.abc import Iterable

from broker.wire.hostname import DEFAULT_NAMES


def choose_example_domain(host_domain: str, permitted: Iterable[str], mesh_domain: str) -> str:
    """Prefer a domain that the user chose to the mesh's own, which few networks resolve."""
    chosen = (name[2:] for name in permitted if name.startswith("*.") and name not in DEFAULT_NAMES)
    return host_domain or next(chosen, mesh_domain)
