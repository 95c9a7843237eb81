"""The vocabulary of the settings, which the sinks' own groups use too."""
