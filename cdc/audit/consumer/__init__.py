"""``cdc audit --inbox``: compares the outbox with the ids in one consumer's inbox."""
