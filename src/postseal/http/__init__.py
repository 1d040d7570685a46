"""The HTTP API: parses a request, calls the service, and maps the result to a status (protocol section 10)."""
