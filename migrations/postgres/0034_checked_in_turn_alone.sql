-- Copies that are due for a check are looked for fileserver by fileserver. These two ordered them over the whole fleet, and
-- were written with every check.
DROP INDEX IF EXISTS replicas_by_verified;
DROP INDEX IF EXISTS replicas_by_scrubbed;
