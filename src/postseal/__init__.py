"""Durable, signed messaging between devices and a service, on PostgreSQL."""
