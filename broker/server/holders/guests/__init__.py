"""Guests: certificate holders that run no node, such as devices, proxies and ACME clients."""
