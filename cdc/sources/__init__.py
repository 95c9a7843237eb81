"""The sources of events, a replication slot and polling. Start at ``registry``."""
