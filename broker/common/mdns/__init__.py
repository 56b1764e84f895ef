"""Multicast DNS (RFC 6762) for the `.local` names of services."""
