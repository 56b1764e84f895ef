"""Messages that publish revocations, and say where they hold."""
