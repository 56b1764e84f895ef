"""Record the plaintext TLS and ZeroMQ traffic of every Python process of a node.

Loaded through PYTHONPATH, with no support from the product. Traffic is appended to files in the
directory named by `CERTMESH_TEST_RECORD`, and shows what an attacker inside each peer would see.
"""

import os
import ssl
from typing import Any

RECORD_DIR = os.environ.get("CERTMESH_TEST_RECORD", "")


def record_traffic(kind: str, data: Any) -> None:
    """Append `data` to this process's recording.

    Errors, such as a missing directory, are ignored.
    """
    try:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        descriptor = os.open(f"{RECORD_DIR}/{kind}-{os.getpid()}", flags, 0o600)
        os.write(descriptor, bytes(data))
        os.close(descriptor)
    except OSError, TypeError, ValueError:
        return


def patch_method_to_record_writes(owner: Any, name: str, kind: str) -> None:
    """Wrap a method so that its first argument is recorded."""
    real = getattr(owner, name)

    def recording_write(self: Any, data: Any, *args: Any, **kwargs: Any) -> Any:
        record_traffic(kind, data)
        return real(self, data, *args, **kwargs)

    setattr(owner, name, recording_write)


def patch_method_to_record_reads(owner: Any, name: str, kind: str) -> None:
    """Wrap a method so that the data it returns or reads into a buffer is recorded."""
    real = getattr(owner, name)

    def recording_read(self: Any, *args: Any, **kwargs: Any) -> Any:
        found = real(self, *args, **kwargs)
        buffer = args[1] if len(args) > 1 else kwargs.get("buffer")
        if isinstance(found, int) and buffer is not None:
            record_traffic(kind, memoryview(buffer)[:found])
        elif not isinstance(found, int):
            record_traffic(kind, getattr(found, "bytes", found))
        return found

    setattr(owner, name, recording_read)


def install_traffic_recorder() -> None:
    """Patch the ssl and zmq sockets to record their traffic."""
    for owner in (ssl.SSLObject, ssl.SSLSocket):
        patch_method_to_record_writes(owner, "write", "tls")
        patch_method_to_record_reads(owner, "read", "tls")
    patch_method_to_record_writes(ssl.SSLSocket, "send", "tls")
    try:
        from zmq.sugar.socket import Socket  # noqa: PLC0415 (not available in every process)
    except ImportError:
        return
    patch_method_to_record_writes(Socket, "send", "zmq")
    patch_method_to_record_reads(Socket, "recv", "zmq")


if RECORD_DIR:
    install_traffic_recorder()
