-- What the controllers know about errors of the database's clock, as JSON.
ALTER TABLE fleet_settings ADD COLUMN clock_state TEXT NOT NULL DEFAULT '{}';

-- When the agent last reported another root directory than before, or NULL.
ALTER TABLE fileservers ADD COLUMN root_changed_at BIGINT;

-- When the TLS certificate that the component serves to clients expires, or NULL if it has none.
ALTER TABLE components ADD COLUMN certificate_expires_at BIGINT;
-- When the component last said so. After a rollback, its heartbeats no longer do.
ALTER TABLE components ADD COLUMN certificate_seen_at BIGINT;

-- The level and the codes that webhooks last heard of, separated by spaces.
ALTER TABLE fleet_settings ADD COLUMN announced_health TEXT NOT NULL DEFAULT 'HEALTH_OK';

--- - `owner`, `repositories`: the owner and the number of its repositories that are not removed
--- - `git_bytes`, `lfs_bytes`: the size of one replica of each, and of their LFS objects. A fork
---   counts only its own bytes
--- - `removed_bytes`: both sizes of its removed repositories, until they are purged
--- - `bytes`: the sum of those three
--- - `shared_bytes`: the size of the base of each fork, removed or not, which `bytes` leaves out
--- - `grown_bytes`, `grown_since`: net growth without `removed_bytes`, and the time from which it is
---   counted: the start of the UTC day before the owner's last change
CREATE OR REPLACE VIEW owner_usage AS
  SELECT o.owner, o.repositories, o.git_bytes, o.lfs_bytes, o.git_bytes + o.lfs_bytes AS bytes,
         o.shared_bytes, o.grown_bytes, o.grown_since, CAST(0 AS BIGINT) AS removed_bytes
    FROM owners o
    LEFT JOIN (SELECT owner FROM usage_changes
                UNION
               SELECT owner FROM repositories WHERE removed_at IS NOT NULL) c ON c.owner = o.owner
   WHERE c.owner IS NULL
   UNION ALL
  SELECT c.owner,
         c.repositories + COALESCE(o.repositories, 0),
         c.git_bytes + COALESCE(o.git_bytes, 0),
         c.lfs_bytes + COALESCE(o.lfs_bytes, 0),
         c.git_bytes + c.lfs_bytes + c.removed_bytes + COALESCE(o.git_bytes + o.lfs_bytes, 0),
         c.shared_bytes + COALESCE(o.shared_bytes, 0),
         c.git_bytes + c.lfs_bytes + COALESCE(o.grown_bytes, 0),
         COALESCE(o.grown_since, 0),
         c.removed_bytes
    FROM (SELECT owner, sum(repositories)::BIGINT AS repositories, sum(git_bytes)::BIGINT AS git_bytes,
                 sum(lfs_bytes)::BIGINT AS lfs_bytes, sum(shared_bytes)::BIGINT AS shared_bytes,
                 sum(removed)::BIGINT AS removed, sum(removed_bytes)::BIGINT AS removed_bytes
            FROM (SELECT owner, repositories, git_bytes, lfs_bytes, shared_bytes, 0 AS removed,
                         0 AS removed_bytes
                    FROM usage_changes
                   UNION ALL
                  -- These are not folded into owners, because controllers of 0.1.0 would drop them.
                  SELECT owner, 0, 0, 0, shared_bytes, 1, bytes - shared_bytes + lfs_bytes
                    FROM repositories
                   WHERE removed_at IS NOT NULL) parts
           GROUP BY owner) c
    LEFT JOIN owners o ON o.owner = c.owner
   WHERE c.repositories + COALESCE(o.repositories, 0) + c.removed > 0;
