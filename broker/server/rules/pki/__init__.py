"""X.509 and cryptography without I/O: CAs, CSRs, leaf profiles, bundles, CRLs, sealed keys."""
