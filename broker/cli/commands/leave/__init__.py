"""`certmesh leave`."""
