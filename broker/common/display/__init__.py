"""Text for people, shared by the CLI, the dashboard and messages. No I/O."""
