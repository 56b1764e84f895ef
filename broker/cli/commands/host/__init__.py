"""`certmesh host`."""
