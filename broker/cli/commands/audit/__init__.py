"""`certmesh audit`."""
