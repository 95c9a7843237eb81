# Postgres, Kafka and the relay on one machine, for a first look; not for production.
# With wal2json: give postgres `build: {context: deploy, dockerfile:
# postgres-wal2json.Dockerfile}` instead of its image, add
# `-c output_plugin_libraries=pgoutput,test_decoding,wal2json` to its command where the
# server knows that setting, and set CDC_SLOT__PLUGIN=wal2json.
#
# RabbitMQ in place of Kafka: docker compose --profile rabbitmq up relay-to-rabbitmq

x-relay: &relay
  # No `image`: services are built in parallel, and a shared tag makes the builds collide.
  build: .
  read_only: true
  # For large transactions, resnapshots, and the open alarms, which must survive a restart.
  volumes: ["relay-tmp:/tmp"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    CDC_POSTGRES__DSN: postgresql://postgres:demo@postgres:5432/postgres
    CDC_KAFKA__BOOTSTRAP_SERVERS: kafka:9092
    CDC_KAFKA__CREATE_TOPICS: "true"

x-rabbitmq: &to-rabbitmq
  <<: *relay
  profiles: [rabbitmq]
  environment:
    CDC_POSTGRES__DSN: postgresql://postgres:demo@postgres:5432/postgres
    CDC_SINK: rabbitmq
    CDC_RABBITMQ__URL: amqp://demo:demo@rabbitmq:5672

services:
  postgres:
    image: postgres:18
    command: [postgres, -c, wal_level=logical, -c, max_slot_wal_keep_size=4GB]
    environment:
      POSTGRES_PASSWORD: demo
    ports: ["127.0.0.1:5432:5432"]
    healthcheck:
      # Over TCP: while the image makes its database it answers on its socket only.
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 2s
      retries: 30

  kafka:
    image: apache/kafka:4.4.0
    environment:
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093,HOST://:19092
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092,HOST://127.0.0.1:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
    ports: ["127.0.0.1:19092:19092"]
    healthcheck:
      test: [CMD-SHELL, "/opt/kafka/bin/kafka-topics.sh --bootstrap-server kafka:9092 --list"]
      interval: 5s
      retries: 30

  init:
    <<: *relay
    command: [init, --yes]
    healthcheck: {disable: true}
    depends_on:
      postgres: {condition: service_healthy}
      kafka: {condition: service_healthy}

  relay:
    <<: *relay
    restart: unless-stopped
    ports: ["127.0.0.1:8080:8080"]
    depends_on:
      init: {condition: service_completed_successfully}
      kafka: {condition: service_healthy}

  # For the tutorial.
  redis:
    image: redis:8
    profiles: [redis]
    command: [redis-server, --appendonly, "yes", --maxmemory, 1gb]
    ports: ["127.0.0.1:6379:6379"]

  rabbitmq:
    image: rabbitmq:4-management
    profiles: [rabbitmq]
    # As root, the health check could create the Erlang cookie, which the broker cannot read.
    user: rabbitmq
    environment:
      RABBITMQ_DEFAULT_USER: demo
      RABBITMQ_DEFAULT_PASS: demo
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, -q, check_port_connectivity]
      interval: 5s
      timeout: 10s
      retries: 30

  init-rabbitmq:
    <<: *to-rabbitmq
    command: [init, --yes, --queue, orders, --single-active-consumer]
    healthcheck: {disable: true}
    depends_on:
      postgres: {condition: service_healthy}
      rabbitmq: {condition: service_healthy}

  relay-to-rabbitmq:
    <<: *to-rabbitmq
    restart: unless-stopped
    ports: ["127.0.0.1:8080:8080"]
    depends_on:
      init-rabbitmq: {condition: service_completed_successfully}
      rabbitmq: {condition: service_healthy}

volumes:
  relay-tmp:
