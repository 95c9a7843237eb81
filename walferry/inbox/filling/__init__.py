"""``Inbox.fill()``: copies keys' state from the producer's tables into a projection.

Each batch is one transaction of the consumer's database:

1. Lock the table of ids. Every handler writes to it first, so none runs any more.
2. Take a snapshot of the producer's database. An event is published only once its
   commit is visible, so the snapshot includes all that the consumer has applied.
3. Record the ids of the keys' events in that snapshot, and copy the state from it.

So each event is either part of the copy, and later a duplicate, or is applied after it.
That needs no order between the two, and no lock in the producer's database. It does
need the outbox row of every event that can still arrive.

- ``batches.py`` runs those steps, and ``keys.py`` reads the caller's keys.
- ``outbox_index.py`` finds the events of a key.
- ``unrecordable.py`` refuses a consumer that may yet apply an event without a row.
"""
