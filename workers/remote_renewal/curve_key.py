"""Replaces the CURVE key of this machine's remote workers after the CA rejects it.

All workers on a machine share one key, because a grant binds exactly one. When the CA rejects the
key as already used, the first worker generates a new one and the others load it.
"""

from broker.common.errors import StorageError
from broker.common.runtime import locks, zmq_curve_keys
from broker.common.runtime.paths import Paths


def replace_rejected_curve_key(paths: Paths, rejected_public: str) -> zmq_curve_keys.CurveKeyPair:
    """Return a key pair whose public key differs from the rejected one, generating it if needed.

    Raises:
        KeyRejectedError: The key file cannot be read or written.
        StorageError: The key directory is unusable.
    """
    try:
        # Two processes that were rejected at the same time must not overwrite each other's new key.
        with locks.lock_directory(zmq_curve_keys.get_curve_key_directory(paths)):
            if zmq_curve_keys.load_worker_key_pair(paths).public == rejected_public:
                zmq_curve_keys.get_worker_key_path(paths).unlink(missing_ok=True)
            return zmq_curve_keys.load_worker_key_pair(paths)
    except OSError as error:
        raise StorageError(
            f"cannot replace {zmq_curve_keys.get_worker_key_path(paths)}: {error.strerror}"
        ) from None
