"""Certificate renewal: scheduling, authorization, rate limits and deployment tracking."""
