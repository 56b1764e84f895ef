"""Judge the mesh's health, present it, and send alerts."""
