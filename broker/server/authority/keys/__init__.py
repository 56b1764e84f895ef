"""The CA's keys and certificates, on disk and in memory."""
