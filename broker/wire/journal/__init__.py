"""The journal's records (facts), their versions and their order."""
