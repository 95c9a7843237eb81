CREATE TABLE payment (
    key           uuid PRIMARY KEY,  -- the idempotency key
    order_id      text NOT NULL,
    cents         bigint NOT NULL,
    state         text NOT NULL DEFAULT 'new',  -- then unknown, then paid or declined
    first_sent_at timestamptz,
    due_at        timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX ON payment (due_at) WHERE state IN ('new', 'unknown');
