"""ACME (RFC 8555) accounts, orders and challenges for clients that run no certmesh node."""
