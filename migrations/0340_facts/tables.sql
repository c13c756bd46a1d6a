-- The number of refs at a version. NULL until a replica is verified.
ALTER TABLE repositories ADD COLUMN counted_refs BIGINT;
ALTER TABLE repositories ADD COLUMN counted_version BIGINT;

-- Triggers copy these columns from tokens. A view would not do: on SQLite, a goal reads a view only
-- if it may read the whole table, and plans copy only such tables.

--- - `kind`, `name`: `api`, `git` or `join`, and a name that is unique within the kind
--- - `created_at`, `expires_at`, `revoked_at`: the last two are NULL if they do not apply
--- - `used_at`: the last use, accurate to ten minutes, or NULL
CREATE TABLE token_details (
    kind       TEXT NOT NULL,
    name       TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    expires_at BIGINT,
    used_at    BIGINT,
    revoked_at BIGINT,
    PRIMARY KEY (kind, name)
);
INSERT INTO token_details (kind, name, created_at, expires_at, used_at, revoked_at)
SELECT kind, name, created_at, expires_at, used_at, revoked_at
  FROM tokens;

--- Growth is measured over `retention.traffic`, and includes replicas that were moved. A
--- fileserver is listed once it has reported for an hour.
---
--- - `since`: the start of the measurement
--- - `bytes_per_day`: the growth of `disk_used`, which is negative if it fell
--- - `days_left`: `disk_free` divided by that, or NULL if the disk does not grow
CREATE VIEW disk_growth AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, f.disk_used, f.disk_free, m.minute AS since,
         CAST((f.disk_used - m.disk_used) * 86400000.0 / (f.seen_at - m.minute) AS BIGINT)
           AS bytes_per_day,
         CASE WHEN f.disk_used > m.disk_used
              THEN CAST(f.disk_free AS DOUBLE PRECISION) / (f.disk_used - m.disk_used)
                   * (f.seen_at - m.minute) / 86400000 END AS days_left
    FROM fileservers f
    JOIN fileserver_minutes m
      ON m.fileserver_id = f.id
     AND m.minute = (SELECT min(minute) FROM fileserver_minutes WHERE fileserver_id = f.id)
   WHERE f.seen_at >= m.minute + 3600000;

--- - `rule`: the rule's name
--- - `repository_patterns`, `ref_patterns`, `user_patterns`: JSON arrays. The first is empty if the
---   rule applies to every name, and the last is NULL if every writer may push
--- - `labels`: a JSON object with the labels that a repository must have
--- - `allow_force_push`, `allow_deletion`: what the rule permits
-- Documents branch_rule_details.

--- One row for each rule that applies to a repository, whichever refs the rule names. Removed
--- repositories are not listed.
---
--- - `repository_id`, `repository`, `owner`: the repository
--- - `rule`: a rule of `branch_rule_details`
-- Documents protected_repositories.

--- - `repository_id`, `repository`, `owner`: a repository that is not removed
--- - `refs`: its branches, tags and other refs, without `HEAD`. NULL if the push log lacks a change
---   since the last verification of a replica, as after a restore or the upgrade to 0.3
-- Documents ref_counts.
