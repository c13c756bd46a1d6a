-- summary:  Disk utilization differs by at most :start wherever replicas can move.
-- kind:     balance
-- breaker:  none
-- severity: routine
-- param:    start = 10%
-- param:    stop = 7%
-- param:    linger = 10m
-- param:    cooldown = 1d
--
-- The query returns the disks to balance and marks those that are overfull. The planner then moves
-- replicas from the overfull disks to the others. It does not touch disks that are not returned.
--
-- Rebalancing starts when a disk is :start above the emptiest one. It continues down to :stop for
-- as long as this goal had findings within :linger. A moved replica stays in place for :cooldown.
WITH disks AS (
  SELECT fileserver_id, utilization - min(utilization) OVER () AS excess
    FROM fileserver_status
   WHERE accepts_replicas
), progress AS (
  SELECT EXISTS (SELECT 1 FROM open_findings WHERE goal = :goal)
      OR EXISTS (SELECT 1 FROM evaluations
                  WHERE goal = :goal AND findings > 0 AND started_at > :now - :linger) AS started
)
SELECT fileserver_id, excess > :start OR (started AND excess >= :stop) AS overfull,
       20 AS priority, :stop AS tolerance, :cooldown AS cooldown
  FROM disks, progress;
