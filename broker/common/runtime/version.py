"""The installed certmesh version."""

DISTRIBUTION = "certmesh-lan"
UNKNOWN = "unknown"


def get_installed_version() -> str:
    """Return the installed version, or "unknown" if the package is not installed."""
    from importlib import metadata  # noqa: PLC0415 (slow to import, and rarely needed)

    try:
        return metadata.version(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        return UNKNOWN
