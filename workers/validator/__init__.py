"""Validate ACME challenges (RFC 8555, section 8; RFC 8737; RFC 8738).

Clients control where this process connects. It therefore holds no keys or secrets, runs as a
separate user where the node has several, and connects only where `address_rules` allows.
"""
