"""Takes an installed certificate to its ports, and keeps track of whether they serve it."""
