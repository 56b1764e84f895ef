"""Read the tables that several features share."""
