"""`certmesh config`."""
