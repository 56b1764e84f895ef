"""This node's place in the mesh: identity, role, addresses, clock and peer authentication."""
