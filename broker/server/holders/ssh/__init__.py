"""SSH certificates for members and users."""
