apiVersion: v2
name: walferry
description: Postgres outbox relays, with a leader and a standby for each outbox
type: application
# `make release` derives it from pyproject.toml.
version: 0.15.0
# For podFailurePolicy and unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"
keywords: [postgres, outbox, cdc, kafka, nats, rabbitmq]
