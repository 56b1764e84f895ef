"""The `certmesh cert` commands that manage services, and their presets."""
