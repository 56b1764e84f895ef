"""Give a service its certificate files and reload it, in a node or in the root helper."""
