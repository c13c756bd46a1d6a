-- Every credential that was ever revoked, and the creation of each token and SSH key. Rows are never
-- changed or deleted. Fileservers keep a signed copy of each, from which a database that has gone
-- back gets it again.
CREATE TABLE revocations (
    number     BIGINT PRIMARY KEY,  -- position in the order of commits, from 1
    kind       TEXT NOT NULL,       -- api, git, join, ssh-key, component, component-key, rotation or creation
    name       TEXT NOT NULL,       -- token name, SSH key fingerprint or component ID
    created_at BIGINT,              -- creation time of the token or SSH key
    role       TEXT,                -- role of a revoked component
    public_key BYTEA,               -- the component's key that ends
    successor  BYTEA                -- the key that replaces it
);
CREATE INDEX revocations_by_name ON revocations (name);

INSERT INTO revocations (number, kind, name, created_at, role, public_key)
SELECT row_number() OVER (ORDER BY kind, name), kind, name, created_at, role, public_key
  FROM (SELECT kind, name, created_at, NULL AS role, NULL AS public_key
          FROM tokens
         WHERE revoked_at IS NOT NULL
         UNION ALL
        SELECT 'component', id, NULL, role, public_key
          FROM components
         WHERE revoked_at IS NOT NULL) AS revoked;

-- How much of its revocations the database has exchanged with each fileserver.
CREATE TABLE revocation_cursors (
    fileserver TEXT PRIMARY KEY,  -- fileserver name
    progress   TEXT NOT NULL      -- how far each side has read the other's revocations, as JSON
);

-- Has no value. Its row lock makes revocations commit in the order of their numbers.
INSERT INTO counters (name, value) VALUES ('revocations_lock', 0);
