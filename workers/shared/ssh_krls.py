"""Keeps the SSH key revocation lists (KRLs) on disk equal to what the broker has verified.

Roster sync calls this after fetching a bundle, so that a slow hook cannot delay a revocation. The
renewal worker calls it every few seconds, which repairs a damaged file.
"""

import contextlib

from broker.common import path_checks
from broker.common.errors import ConflictError, NotFoundError, StorageError
from broker.common.host import openssh
from broker.common.host.openssh import SSHSetup
from broker.common.runtime import locks
from broker.wire.people.ssh import GetSSHTrust, SSHTrustView
from workers.shared.loop import WorkerContext


def update_krls(ctx: WorkerContext, setup: SSHSetup) -> SSHTrustView:
    """Write the SSH key revocation lists, and return the broker's data that they came from.

    Raises:
        ConflictError: OpenSSH trusts another mesh, whose revocations these lists must keep.
        StorageError: A file cannot be written. It keeps its previous contents.
    """
    try:
        # The lock keeps one worker from replacing the other's newer lists with older ones.
        with locks.lock_file(openssh.LOCK_FILE):
            view = ctx.ask(GetSSHTrust(), SSHTrustView)
            if view.pin:
                _require_same_mesh(ctx, setup, view)
            # A node that has just rejoined has no bundle yet, and must not empty the lists.
            if view.pin or not (
                path_checks.exists(openssh.USER_KRL) and path_checks.exists(openssh.HOST_KRL)
            ):
                openssh.write_krls(view.trust)
    except OSError as error:
        raise StorageError(
            f"cannot write the revocation lists in {openssh.LIVE_DIR}: {error.strerror}",
            hint=t"check the free space, then: {openssh.ENABLE_HINT}",
        ) from None
    return view


def _require_same_mesh(ctx: WorkerContext, setup: SSHSetup, view: SSHTrustView) -> None:
    if any(authority.pin == view.pin for authority in setup.anchors.authorities):
        return
    mesh = ctx.node().mesh
    if mesh is None or not setup.belongs_to(mesh.mesh_id, view.list_mesh_pins()):
        raise ConflictError(
            "OpenSSH still trusts the CA of another mesh, whose revocations no longer arrive",
            hint=t"{openssh.DISABLE_HINT}; {openssh.ENABLE_HINT}",
        )


def update_krls_if_permitted(ctx: WorkerContext) -> None:
    """Write the SSH key revocation lists, unless SSH is not set up or they are not writable.

    Errors are left to the renewal worker to report, since it always has permission to write them.
    """
    with contextlib.suppress(ConflictError, NotFoundError, StorageError):
        update_krls(ctx, openssh.require_ssh_setup_for_node(ctx.paths.home))
