"""`certmesh init`."""
