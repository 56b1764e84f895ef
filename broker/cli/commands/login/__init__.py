"""`certmesh login`."""
