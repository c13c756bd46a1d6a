-- Keeps a second push with the same key from opening.
CREATE UNIQUE INDEX pushes_by_key ON pushes (idempotency_key) WHERE idempotency_key IS NOT NULL AND state <> 'aborted';
