"""`certmesh trust`."""
