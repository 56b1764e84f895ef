"""The HTTPS routes between nodes. The gateway serves them, and every caller names one."""
