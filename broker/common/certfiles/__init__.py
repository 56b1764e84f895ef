"""Parsing of user-supplied certificate, private key, CSR and CRL files."""
