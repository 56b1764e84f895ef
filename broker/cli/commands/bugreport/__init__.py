"""`certmesh bugreport`."""
