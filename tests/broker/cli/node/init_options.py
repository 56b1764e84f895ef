"""Options that make `init` fast and keep its node on loopback."""

FAST_KDF = ("--setting", "ca.kdf_memory=8388608", "--setting", "ca.kdf_passes=1")
LOCAL = ("--listen", "127.0.0.1", "--node-name", "atlas", *FAST_KDF)
