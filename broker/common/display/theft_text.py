"""What to tell an operator who revokes a host that has had the CA key."""

from broker.common.sentences import Command, Sentence, Wording
from broker.wire.ids import CAKeyCustody


def describe_custody(host: str, custody: CAKeyCustody, *, is_replaced: bool = False) -> Wording:
    if custody == "stolen":
        return Sentence(
            t"{host} had the CA key, so the thief can issue certificates until you replace the "
            t"CA; to see each next step: {Command('certmesh status')}"
        )
    options = "--stolen --replaced" if is_replaced else "--stolen"
    return Sentence(
        t"{host} had the CA key, and its disk may keep a copy; if that is not in safe hands, "
        t"report a theft: {Command(f'certmesh host revoke {host} {options}')}"
    )
