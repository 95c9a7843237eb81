"""Searches for races in the unchanged ``Inbox.run()``, on virtual time.

A *history* lets up to three instances consume a few events, through crashes, failovers
and an operator's commands. Their SQL runs on a real Postgres, and the brokers are
models. A seed decides the *plan* of a history, and the order of all its steps::

    python -m tests.simulation.consumer 0 500         # these seeds
    python -m tests.simulation.consumer --minutes 60  # new ones
    python -m tests.simulation.consumer 236 --trace   # or --shrink, after a violation
    python -m tests.simulation.consumer.mutations     # shows that it can fail

- ``plan.py`` describes a history. ``seeds.py`` draws short ones, and ``loads.py`` long
  ones.
- ``history.py`` plays a plan, with the instances of ``service.py``, ``faults.py``, and
  the operator of ``operating.py``. ``player.py`` gives it a process.
- ``rules.py`` judges each commit, and ``timing.py`` the ``outcome.py`` of a load.
- ``kernel.py`` is the scheduler. ``runtime.py``, ``driver.py`` and ``brokers/`` put the
  product on top of it, and ``postgres.py`` makes the server keep in step.

A seed is no regression test, because any new statement changes every history. Show a
violation on real servers first, and keep that as the test. A replay can also differ in
rare cases, since Postgres decides which of several waiting sessions wakes first.

It cannot see drivers and pools, a thread switch between two lines, retention, a second
primary, or the receivers for Pub/Sub, RabbitMQ and SQS. ``tests/histories`` has those.
"""
