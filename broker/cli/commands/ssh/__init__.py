"""`certmesh ssh`."""
