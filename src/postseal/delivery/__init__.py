"""Deliveries from the control plane to receivers."""
