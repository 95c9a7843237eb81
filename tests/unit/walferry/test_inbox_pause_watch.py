"""When a loop looks for an operator's pause."""

from walferry.inbox.loop.pause_watch import PauseWatch


def test_instances_do_not_all_resume_at_the_same_moment():
    """On RabbitMQ, instances that subscribe at once can split a key's events."""
    deadline, first, second = 101.5, PauseWatch(), PauseWatch()

    for watch, now in (first, 100), (second, 101):
        watch.note(deadline - now, now)

    assert deadline <= first.look_at < second.look_at
