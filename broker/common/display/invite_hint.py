"""Tell a host how to join a mesh that accepts no TOTP codes."""

from broker.common.sentences import Command, Sentence


def format_invite_hint(host: str) -> Sentence:
    invite = Command(f"certmesh invite create {host}", on="the CA")
    join = Command("certmesh join INVITE", on="this host")
    allow = Command("certmesh enrollment open", on="the CA")
    return Sentence(t"{invite}; then {join}; or, to accept codes, {allow}")
