"""Continues after a lost slot, or on another server: resnapshot, adopt and replay."""
