"""Renew, deploy and check the certificates of this node's services."""
