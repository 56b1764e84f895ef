"""`certmesh join`."""
