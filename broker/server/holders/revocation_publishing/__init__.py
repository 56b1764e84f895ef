"""Publish revocations by CRL, OCSP and the proxy's check, and track who has them."""
