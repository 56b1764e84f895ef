"""`certmesh drill`."""
