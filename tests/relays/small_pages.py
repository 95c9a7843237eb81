"""Runs ``cdc`` with limits so low that polling reads a few events like a backlog."""

import runpy

from cdc.sources.polling.queries import outbox, pages, poll_table, transactions

_LIMITS = {
    "STEP_ROWS": (transactions, pages),
    "ONE_QUERY_ROWS": (outbox, pages, poll_table),
}

if __name__ == "__main__":
    for name, modules in _LIMITS.items():
        for module in modules:
            setattr(module, name, min(3, getattr(module, name)))
    runpy.run_module("cdc.cli", run_name="__main__", alter_sys=True)
