"""The real loop of ``Inbox.run()``, with a fake broker and fake transactions.

``python -m tests.simulation.consumer FIRST COUNT`` runs seeds, and prints those that
fail.
"""
