"""The web console for operators: pages that read, and one form for every operation that writes."""
