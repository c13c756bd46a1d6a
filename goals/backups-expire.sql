-- summary:  Backup chains are deleted :retention after they were superseded.
-- repair:   expire-backups
-- requires: backups
-- breaker:  100, 5%
-- severity: routine
-- param:    retention = 30d
--
-- A chain is superseded by a new chain or by the removal of its repository. Each attempt deletes
-- the repository's oldest one. Whatever this query returns, the repair keeps a live repository's
-- current chain and its newest verified chain.
SELECT repository_id, 10 AS priority, min(superseded_at) AS superseded_at,
       min(chain_id) AS progress, 'expired backup chains: ' || count(*) AS reason
  FROM backup_details
 WHERE superseded_at < :now - :retention AND expirable
   AND EXISTS (SELECT 1 FROM features WHERE name = 'backups')
 GROUP BY repository_id;
