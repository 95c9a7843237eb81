"""What the SQS and SNS sinks share. It is not a sink itself.

Start at ``sender``. ``message`` encodes an event, ``batcher`` combines messages into
requests, ``client`` makes those with botocore, and ``errors`` reads the failures.
"""
