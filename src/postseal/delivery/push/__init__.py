"""Push deliveries (protocol section 7)."""
