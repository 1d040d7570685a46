"""Accepted events on their way to consumers: reads, long polls, subscriptions and webhooks."""
