-- The client's IP address, and the name of its token or the fingerprint of its key.
ALTER TABLE pushes ADD COLUMN address TEXT;
ALTER TABLE pushes ADD COLUMN credential TEXT;
