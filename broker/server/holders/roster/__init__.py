"""Mesh members: heartbeats, names, revocation and the signed trust bundle."""
