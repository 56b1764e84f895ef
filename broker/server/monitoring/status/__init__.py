"""Read-only views across all subsystems: status, warnings, compliance and metrics."""
