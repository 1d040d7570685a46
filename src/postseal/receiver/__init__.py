"""Code for receivers of deliveries: key sets and the echo receiver."""
