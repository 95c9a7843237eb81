"""The source without a replication slot: it polls the outbox tables."""
