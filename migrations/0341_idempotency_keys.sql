-- Hashes of the user with the Idempotency-Key that it sent, and of that request.
ALTER TABLE pushes ADD COLUMN idempotency_key TEXT;
ALTER TABLE pushes ADD COLUMN request_digest TEXT;
