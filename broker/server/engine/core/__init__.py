"""The broker's event loop: receive a batch of requests, handle them, commit once, then reply.

This package does not depend on any subsystem. Handlers and hooks are passed in.
"""
