"""Checks of the DNS records that ACME clients use to reach the CA."""
