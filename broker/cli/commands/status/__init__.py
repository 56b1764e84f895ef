"""`certmesh status`."""
