"""What to tell an operator who revokes a host that has had the CA key."""

from broker.wire.ids import CAKeyCustody


def describe_custody(host: str, custody: CAKeyCustody, *, is_replaced: bool = False) -> str:
    if custody == "stolen":
        return (
            f"{host} had the CA key, so the thief can issue certificates until you replace the CA; "
            "to see each next step: certmesh status"
        )
    options = "--stolen --replaced" if is_replaced else "--stolen"
    return (
        f"{host} had the CA key, and its disk may keep a copy; if that is not in safe hands, "
        f"report a theft: certmesh host revoke {host} {options}"
    )
