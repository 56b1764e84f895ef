"""The demo steps, one function per step."""
