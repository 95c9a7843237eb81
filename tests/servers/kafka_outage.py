"""A gateway that models a Kafka cluster with too few in-sync replicas."""

import struct

from tests.servers.kafka_gateway import PRODUCE, Gateway

_INIT_PRODUCER_ID = 22
_COORDINATOR_NOT_AVAILABLE = 15
_NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20


class TooFewReplicas(Gateway):
    """While ``is_out``, Kafka appends without acknowledging, and has no coordinator."""

    is_out = False

    async def respond(self, request):
        is_fencing = request.api == _INIT_PRODUCER_ID and b"walferry" in request.body
        if self.is_out and is_fencing:
            return struct.pack(">ihqh", 0, _COORDINATOR_NOT_AVAILABLE, -1, -1)
        response = await request.forward()
        if self.is_out and request.api == PRODUCE:
            return request.produced(_NOT_ENOUGH_REPLICAS_AFTER_APPEND)
        return response
