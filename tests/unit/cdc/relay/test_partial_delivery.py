"""A batch's durable events leave the window while its others wait."""

from cdc.position.window import SentBatch, Window
from walferry_base.lsn import ZERO, Lsn


def test_partial_delivery_frees_window_space_without_advancing_the_position():
    window = Window(1000)
    batch = SentBatch(events=10, rejected=1, size_bytes=1000, sent_at=0.0)
    window.add(batch)
    window.offer(Lsn(5))

    done = window.shrink(batch, 2, 200)

    assert (done.events, done.size_bytes) == (7, 800)
    assert (window.full_since, window.position) == (None, ZERO)
    assert window.shrink(batch, 1, 900).size_bytes == 0
    window.acknowledge(batch)
    assert (window.events, window.size_bytes, window.position) == (0, 0, Lsn(5))
