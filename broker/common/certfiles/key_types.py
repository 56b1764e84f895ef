"""Generate and recognize the kinds of key that certmesh creates."""

from collections.abc import Mapping

from cryptography.hazmat.primitives.asymmetric import ec, rsa

from broker.wire.certificates.guests import KeyType

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

_CURVES: Mapping[str, ec.EllipticCurve] = {"p256": ec.SECP256R1(), "p384": ec.SECP384R1()}
_RSA_EXPONENT = 65_537


def generate_key(kind: KeyType) -> PrivateKey:
    curve = _CURVES.get(kind)
    if curve is not None:
        return ec.generate_private_key(curve)
    return rsa.generate_private_key(_RSA_EXPONENT, int(kind.removeprefix("rsa")))


def get_key_type(public_key: object) -> str:
    """Return the name of a key's type in the form of `KeyType`, or "" if it has none."""
    if isinstance(public_key, rsa.RSAPublicKey):
        return f"rsa{public_key.key_size}"
    return f"p{public_key.key_size}" if isinstance(public_key, ec.EllipticCurvePublicKey) else ""
