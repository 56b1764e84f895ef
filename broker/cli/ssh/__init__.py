"""Configure the local OpenSSH server and client."""
