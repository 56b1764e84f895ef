"""The pages that tell a visitor how to install the root, and a certificate from a link."""
