"""What each person can reach, and how that access ends."""
