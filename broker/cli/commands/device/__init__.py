"""`certmesh device`."""
