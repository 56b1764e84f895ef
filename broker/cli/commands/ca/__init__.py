"""The `certmesh ca` commands, which manage the certificate authority."""
