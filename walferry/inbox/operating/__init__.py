"""What an operator sees and changes in the inbox's tables.

- ``overview.py`` describes each consumer, and ``stored_messages.py`` lists, retries and
  discards its stored messages.
- ``pausing.py`` stores a pause, and ``recorded_losses.py`` a loss, of one of the kinds
  in ``loss.py``.
- ``outcomes.py`` looks up chosen ids, and ``discarding.py`` records them as discarded.
- ``forgetting.py`` deletes chosen ids, ``pruning.py`` old ones, and ``retiring.py`` all
  rows of a consumer.
"""
