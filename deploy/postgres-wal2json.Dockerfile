# Postgres with wal2json, for use instead of pgoutput.
FROM postgres:18
# Unpinned, to get the latest minor release.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends postgresql-18-wal2json \
    && rm -rf /var/lib/apt/lists/*
