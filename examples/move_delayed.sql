-- Moves the delayed events that are due into the outbox. Run it on the primary, from
-- cron, if your relay cannot move them. List your own columns if they differ.
WITH due AS (DELETE FROM outbox_delayed WHERE due_at <= now() AND due_error IS NULL RETURNING *)
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload, headers)
SELECT id, aggregatetype, aggregateid, type, payload, headers FROM due ORDER BY due_at, due_seq;
