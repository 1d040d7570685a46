"""Builds the service and the worker from their components, and reports the status of a running process."""
