"""`cert add --backend`: write a site for nginx or Caddy, and prove that it did no harm.

Only a command that runs as root writes a proxy's configuration, and only in files of its own.
"""
