-- goal:       writes-settle
-- summary:    Every in-doubt push is recovered.
-- subject:    repository
-- repair:     settle
-- timeout:    30s
-- population: repositories
-- param:      after = 5s
--
-- A router renews the lease of a push while processing it. An expired lease means that the router
-- crashed or lost its database connection. The repository accepts no other push until this one is
-- recovered. A router recovers an in-doubt push when the next push arrives, so this goal matters
-- for idle repositories. The query reads only the small index of open pushes.
--
-- Leases last at most ten minutes. A longer one was granted before the clock was set back.
SELECT u.repository_id,
       CASE WHEN u.undecided IS NULL THEN 400 ELSE 350 END AS priority,
       CASE WHEN u.undecided IS NULL THEN 'in-doubt push: the router did not record an outcome'
            ELSE 'cannot recover an in-doubt push: ' || u.undecided END AS reason,
       u.router, u.base_version, u.opened_at, u.lease_until
  FROM pushes u
  JOIN repositories p ON p.id = u.repository_id
 WHERE u.state = 'open' AND (u.lease_until < :now - :after OR u.lease_until > :now + 600000)
   AND p.removed_at IS NULL
   AND NOT EXISTS (SELECT 1 FROM adoptions a WHERE a.repository_id = u.repository_id)
UNION ALL
SELECT a.repository_id, 450, 'an operator requested adoption of a replica', NULL, p.version, a.requested_at, NULL
  FROM adoptions a
  JOIN repositories p ON p.id = a.repository_id
 WHERE p.removed_at IS NULL;
