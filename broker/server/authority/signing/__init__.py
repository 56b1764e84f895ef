"""Unlock the CA, and sign certificates, CRLs and trust bundles."""
