# Built by Zensical: make site
site_name: walferry
site_description: A transactional outbox relay from Postgres to Kafka, RabbitMQ, Redis or HTTP
site_dir: build/site
exclude_docs: |
  *.py
  __pycache__/
theme:
  font: false
  features: [navigation.sections, content.code.copy, search.highlight]
extra_css: [site.css]
validation:
  not_found: warn
  anchors: warn
markdown_extensions:
  - tables
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
  - toc:
      permalink: true
nav:
  - Overview: index.md
  - Getting started:
      - First event: getting-started.md
      - Use an existing table: existing-table.md
      - Django tutorial: tutorial.md
  - In your service:
      - Emitting events: emitting.md
      - Avro and CloudEvents: formats.md
      - Idempotent consumers: inbox.md
      - Celery and Dramatiq tasks: tasks.md
      - Tests and local development: testing.md
      - Without a second deployment: embedding.md
  - Operations:
      - Deployment: deploy.md
      - Privileges and high availability: operation.md
      - Status, audit and trace: audit.md
      - Parked events: parking.md
      - Retention: retention.md
      - Migrations, copies and a second service: lifecycle.md
      - Recovery: recovery.md
      - Postgres failover and upgrades: failover.md
      - Runbook: runbook.md
  - Migration:
      - From Debezium: moving-from-debezium.md
      - From your own poller: moving-from-polling.md
      - Upgrading walferry: upgrading.md
  - Sinks:
      - Kafka: kafka.md
      - RabbitMQ: rabbitmq.md
      - Redis: redis.md
      - HTTP: http.md
      - JSON lines: jsonl.md
      - Custom sinks: own-sink.md
  - Concepts:
      - Guarantees: guarantees.md
      - Polling without a slot: polling.md
      - Benchmarks: benchmarks.md
  - Reference:
      - Settings: settings.md
      - Commands: commands.md
      - Record format: records.md
      - Health and metrics: metrics.md
      - Glossary: glossary.md
