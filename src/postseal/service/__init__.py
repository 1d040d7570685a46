"""The composition root, and the status of a running process."""
