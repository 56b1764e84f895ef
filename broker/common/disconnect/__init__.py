"""The root unit that closes connections to a host's guarded sites, and its messages.

The node says whose connections to close. Root decides from its own records which sockets those can
be: only the ones that a guarded site's proxy has accepted on that site's port.
"""
