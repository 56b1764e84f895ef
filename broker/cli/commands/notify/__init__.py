"""`certmesh notify`."""
