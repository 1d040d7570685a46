"""The health of devices: their status, alerts and rejected events (docs/fleet.md)."""
