"""Alerts and the outbox that sends one notification for each of them."""
