"""Say where the root key is, in the same words in `ca show`, `status` and the drills."""

from broker.common.sentences import Command, Sentence, Wording, assign_host
from broker.wire.authority.root_key import RootKeySharing

NEED = "adding a domain or renewing the CA needs it"
SHARE_COMMAND = Command("certmesh ca share-root-key")
KIT_LACKS_KEY = "the new recovery kit does not open the root key, which adding a domain needs"
USE_OLD_KIT = Sentence(
    t"make another kit from the old one: "
    t"{Command('certmesh ca slot add recovery --kit --passphrase-file -')}; if the old kit is "
    t"lost, start the host that created the CA, or else plan a rollover"
)
ADD_PASSPHRASE = Sentence(
    t"to let the passphrase open it: {Command('certmesh ca root-key add-passphrase')}"
)


def describe(host: str, sharing: RootKeySharing) -> str:
    """`host` is the key holder on which the passphrase opens the key, or empty."""
    if sharing == "shared":
        passphrase = f" (on {host}, also by the passphrase)" if host else ""
        return f"on every key holder, opened by the recovery kit{passphrase}"
    return f"only on {host} and in its backups" if host else "not on any key holder"


def advise(host: str, sharing: RootKeySharing) -> Wording:
    """Return what keeps an unshared root key from being lost, or gets it back."""
    if host and sharing == "undecided":
        return Sentence(
            t"with all key holders upgraded, run {assign_host(host, SHARE_COMMAND)}, on {host} "
            t"(or add --decline)"
        )
    if host:
        return f"keep a backup of {host} on another machine"
    if sharing in {"undecided", "declined"}:
        return Sentence(
            t"import it from a backup of the host that created the CA: "
            t"{Command(f'{SHARE_COMMAND.text} --backup FILE')}; without one, replace the CA: "
            t"{Command('certmesh ca rollover start')}"
        )
    return Sentence(t"replace the CA: {Command('certmesh ca rollover start')}")


def format_reminder(host: str, sharing: RootKeySharing) -> Wording:
    return Sentence(
        t"the root key is {describe(host, sharing)}, and {NEED}: {advise(host, sharing)}"
    )
