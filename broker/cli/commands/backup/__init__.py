"""`certmesh backup`."""
