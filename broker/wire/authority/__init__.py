"""Messages about the CA: its certificates, keys and policy."""
