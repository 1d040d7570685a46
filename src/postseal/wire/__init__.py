"""The controlplane/v1 wire format: envelopes, payloads, keys and signatures. No network, clock or state."""
