"""The revocation check: a forward-auth endpoint that reverse proxies call for each request."""
