"""The reverse proxies on this host: how to read them, what their sites say, and what is wrong.

Nothing here changes a proxy. The commands that do are in `broker.cli.commands.cert.services.sites`.
"""
