"""What the commands ``cdc`` and ``slots`` both need, and is not about slots.

That is their errors, Postgres connections, LSNs, TLS, redaction, text, settings files,
start-up, the HTTP endpoint, and the transport of notifications. The package is private:
any release may change it.
"""
