"""Keep sshd refusing the revoked user keys after the rest of the configuration is gone.

sshd refuses every key if its list is missing or damaged. The list that stays is therefore encoded
anew, belongs to root and is never deleted. Its path does not contain "certmesh", so that it
survives when someone deletes what the package has left behind.
"""

from broker.common.host import openssh
from broker.wire.people import ssh_formats
from broker.wire.people.ssh_trust import SSHRevocations

READMITTED = "revoked keys that are in authorized_keys will work here again"


def read_refused() -> tuple[str, ...] | None:
    """As root, return the key hashes that our drop-in refuses, or None if its list is damaged."""
    lines = openssh.read_file(openssh.SERVER_DROP_IN).decode(errors="replace").splitlines()
    for file in (openssh.USER_KRL, openssh.KEPT_KRL):
        if f"RevokedKeys {file}" in lines:
            try:
                return ssh_formats.decode_krl_keys(openssh.read_file(file))
            except ValueError:
                return None
    return ()


def keep(keys: tuple[str, ...]) -> bool:
    """As root, reduce sshd's drop-in to refusing `keys`, and return whether it changed."""
    openssh.write_if_changed(openssh.KEPT_KRL, ssh_formats.encode_krl(SSHRevocations(keys)))
    drop_in = (
        "# Left by certmesh. To accept the revoked keys again, delete this file and reload sshd.\n"
        "# Until then, do not delete the list: sshd would refuse every key.\n"
        f"RevokedKeys {openssh.KEPT_KRL}\n"
    )
    return openssh.write_if_changed(openssh.SERVER_DROP_IN, drop_in.encode())


def describe_kept() -> str:
    return (
        "sshd keeps refusing the keys revoked so far; to end that, add --readmit-revoked, or "
        f"delete {openssh.SERVER_DROP_IN} and reload sshd; until then, deleting "
        f"{openssh.KEPT_KRL} would lock out every key"
    )
