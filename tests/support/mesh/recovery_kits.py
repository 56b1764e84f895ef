"""Replace the recovery kit of an in-process mesh."""

from broker.client.protocol import error_from_fault
from broker.wire.authority.recovery_kit import ReplaceKit
from broker.wire.base import ErrorReply
from tests.support.mesh.backup_helpers import collect_deferred_replies
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.key_slot_helpers import submit_admin_request
from tests.support.polling import eventually


def send(broker, request):
    """Return the reply to a request that runs in the background, or raise its error."""
    immediate = [entry.reply for entry in submit_admin_request(broker, request)]
    [reply] = immediate or eventually(lambda: collect_deferred_replies(broker))
    if isinstance(reply, ErrorReply):
        raise error_from_fault(reply)
    return reply


def replace_kit(broker, passphrase=PASSPHRASE, kit=""):
    """Return the secret of the new kit."""
    secret = send(broker, ReplaceKit(passphrase.encode(), kit)).secret
    send(broker, ReplaceKit(passphrase.encode(), kit, secret))
    return secret
