"""Messages about people: their sign-ins, SSH keys, tokens and devices' owners."""
