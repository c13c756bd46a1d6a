-- summary:  Backup chains are deleted :retention after they were superseded.
-- repair:   expire-backups
-- triggers: repair-finished
-- requires: backups
-- breaker:  100, 5%
-- severity: routine
-- param:    retention = 30d
--
-- A chain is superseded by a new chain or by the removal of its repository. Each attempt deletes
-- the repository's oldest one. Whatever this query returns, the repair keeps a live repository's
-- current chain and its newest verified chain.
SELECT repository_id, 10 AS priority, min(superseded_at) AS superseded_at, min(id) AS progress,
       'expired backup chains: ' || count(*) AS reason
  FROM expirable_backup_chains
 WHERE superseded_at < (SELECT :now - :retention FROM fleet_settings WHERE backup_store IS NOT NULL)
 GROUP BY repository_id;
