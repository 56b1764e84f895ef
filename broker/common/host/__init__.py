"""The machine around a node: its addresses, its OpenSSH and the ports that it serves."""
