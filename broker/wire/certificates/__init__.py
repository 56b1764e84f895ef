"""Messages about the certificates of services and devices, including ACME."""
