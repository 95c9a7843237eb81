"""Read-only diagnostics: ``cdc status``, ``cdc audit`` and ``cdc trace``.

Start at ``status``, ``reconcile`` and ``trace``, respectively.
"""
