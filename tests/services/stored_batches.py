"""Retries stored events in batches as ``Inbox.run()`` does, but without a broker."""

from walferry.inbox.stored.due import DueMessages
from walferry.inbox.stored.queries import StoredMessages
from walferry.transactions import complete


def retry_in_batches(inbox, database, handler, batch_size):
    """Try what one scan finds. With an asynchronous database, await the call."""

    async def retry():
        stored = StoredMessages(processor := inbox._processor(database, handler))
        due = DueMessages(processor, stored, batch_size)
        due.replace(await stored.list_due(1000))
        while due:
            turn = due.start()
            due.note(await due.retry(turn))
            due.end(turn)

    return complete(database, retry())
