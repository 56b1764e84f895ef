"""`certmesh cert`."""
