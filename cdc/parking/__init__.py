"""Events that cannot be delivered: they are parked (dead-lettered) or skipped.

Start at ``policy``, which applies ``CDC_ON_REFUSED`` to the stream. ``store`` and
``log`` record such events, ``release`` retries them, and ``delivery`` connects all this
to the pump. ``outcomes`` answers what became of any event.
"""
