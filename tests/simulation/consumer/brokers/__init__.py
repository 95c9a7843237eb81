"""Models of the brokers, behind the interfaces of their client libraries.

They follow the clients' documentation and source, and can be wrong. So believe a
violation only once a real server has shown it.
"""
