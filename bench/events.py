"""Describes a workload of outbox events, and generates the SQL that writes it."""

from dataclasses import dataclass, replace
from typing import Final
lazy from collections.abc import Iterator

PAYLOAD_BYTES: Final = 1_000
HEADERS: Final = (
    "jsonb_build_object('traceparent', '00-' || md5(n::text) || '-' ||"
    " lpad(to_hex(n), 16, '0') || '-01', 'tenant', 'tenant-' || mod(n, 50))"
)

NOISE_TABLE: Final = """
CREATE TABLE IF NOT EXISTS public.noise (
    id bigint GENERATED ALWAYS AS IDENTITY, filler text NOT NULL
)"""

_AT_ONCE: Final = 50_000
_PAYLOAD_FRAME: Final = 30
_NOISE_FOR_AN_EVENT: Final = 60
"""Rows of another table per event, so that they make up 95% of the WAL."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Events:
    """A workload of events; the defaults resemble a typical service.

    Attributes:
        count: the number of events; a multiple of ``in_transaction``.
        in_transaction: rows per transaction.
        payload_bytes: the approximate length of each payload as text.
        kinds: the number of aggregate types, and so of topics.
        keys: the number of distinct keys; None gives each event a new UUID.
        has_headers: whether events have ``traceparent`` and ``tenant`` headers.
        has_noise: whether other tables fill 95% of the WAL.

    """

    count: int
    in_transaction: int = 5
    payload_bytes: int = PAYLOAD_BYTES
    kinds: int = 1
    keys: int | None = None
    has_headers: bool = True
    has_noise: bool = False

    @classmethod
    def about(cls, count: int, in_transaction: int) -> Events:
        """Return about ``count`` events, rounded to one or more whole transactions."""
        transactions = max(1, round(count / in_transaction))
        return cls(count=transactions * in_transaction, in_transaction=in_transaction)

    def topics(self, prefix: str) -> list[str]:
        """Return the events' topics, one per aggregate type."""
        return [f"{prefix}.order{kind}" for kind in range(self.kinds)]

    def statements(self) -> Iterator[str]:
        """Yield statements that commit the events, to be run outside a transaction."""
        transactions = self.count // self.in_transaction
        step = max(1, _AT_ONCE // self.in_transaction)
        rows = self.in_transaction
        insert = self.insert(f"t * {rows} + 1", f"t * {rows} + {rows}")
        for first in range(0, transactions, step):
            last = min(first + step, transactions) - 1
            yield (
                f"DO $$ BEGIN FOR t IN {first}..{last} LOOP"
                f" {self._noise()}{insert} COMMIT; END LOOP; END $$"
            )

    def insert(self, first: str, last: str) -> str:
        """Return the INSERT for a range of event numbers, given as SQL."""
        key = f"'order-' || mod(n, {self.keys})" if self.keys else "gen_random_uuid()"
        return (
            "INSERT INTO public.outbox"
            " (aggregatetype, aggregateid, type, payload, headers)"
            f" SELECT 'order' || mod(n, {self.kinds}), {key}, 'OrderPlaced',"
            f" jsonb_build_object('n', n, 'filler', {self._filler()}),"
            f" {HEADERS if self.has_headers else 'NULL'}"
            f" FROM generate_series({first}, {last}) AS n;"
        )

    def plain(self) -> Events:
        """Return the same load without headers, and with keys that recur."""
        return replace(self, has_headers=False, keys=5_000)

    def _filler(self) -> str:
        length = max(1, self.payload_bytes - _PAYLOAD_FRAME)
        if length <= PAYLOAD_BYTES:
            return f"repeat('x', {length})"
        # Use incompressible text, so that decoding does not include decompression.
        chunks = -(-length // 32)
        return (
            f"(SELECT left(string_agg(md5(random()::text || n || c), ''), {length})"
            f" FROM generate_series(1, {chunks}) AS c)"
        )

    def _noise(self) -> str:
        if not self.has_noise:
            return ""
        count = _NOISE_FOR_AN_EVENT * self.in_transaction
        return (
            "INSERT INTO public.noise (filler) SELECT repeat('y', 330)"
            f" FROM generate_series(1, {count}); COMMIT; "
        )
