-- Until this time, new pushes wait for a repair to finish its last step. Unlike the write lock, it rejects no push.
ALTER TABLE repositories ADD COLUMN write_barrier_until BIGINT;
