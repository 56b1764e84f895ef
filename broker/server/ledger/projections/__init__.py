"""Apply journal records to the tables that several features share."""
