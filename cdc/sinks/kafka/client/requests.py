"""The undocumented aiokafka names with which other packages build their requests."""

from aiokafka.client import ConnectionGroup, CoordinationType
from aiokafka.protocol.admin import DescribeGroupsRequest, ListGroupsRequest
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.transaction import (
    AddPartitionsToTxnRequest,
    EndTxnRequest,
    InitProducerIdRequest,
)

__all__ = [
    "AddPartitionsToTxnRequest",
    "ConnectionGroup",
    "CoordinationType",
    "DescribeGroupsRequest",
    "EndTxnRequest",
    "InitProducerIdRequest",
    "ListGroupsRequest",
    "OffsetFetchRequest",
]
