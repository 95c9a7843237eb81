"""The receivers for brokers that deliver from one queue: RabbitMQ, Redis and SQS."""
