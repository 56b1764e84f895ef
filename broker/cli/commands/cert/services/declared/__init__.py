"""A host's services as one TOML file: reading it, exporting it, and `cert apply`."""
