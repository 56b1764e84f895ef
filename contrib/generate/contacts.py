"""Write the sentences of the docs that name the project's address or its security contact."""

from collections.abc import Callable

from contrib import project_urls


def get_generators() -> dict[str, Callable[[], str]]:
    """Map each section marker to its generator."""
    return {
        "source-address": _render_source,
        "bug-address": _render_bug_address,
        "security-contact": _render_security_contact,
    }


def _render_source() -> str:
    if source := project_urls.read().source:
        return f"The source is at <{source}>."
    return "The source comes as a Git repository, and as an archive with each release."


def _render_bug_address() -> str:
    if source := project_urls.read().source:
        return f"Report bugs and propose changes at <{source}>."
    return "Send bug reports and changes to whoever gave you your copy of certmesh."


def _render_security_contact() -> str:
    urls = project_urls.read()
    if urls.email:
        return f"Send your report to <{urls.email}>."
    if urls.security:
        return f"Submit your report at <{urls.security}>."
    return "Ask whoever gave you your copy of certmesh for a private way to reach its maintainers."
