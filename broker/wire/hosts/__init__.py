"""Messages with which hosts join, renew and stay in touch."""
