-- summary:  Every in-doubt push is recovered.
-- repair:   recover-push
-- triggers: push-in-doubt, requested, fileserver-changed, repair-finished
-- param:    after = 5s
--
-- An expired lease means that the router crashed or lost its database connection. The repository
-- accepts no other push until this one is recovered. Leases last at most ten minutes; a longer one
-- was granted before the clock was set back.
SELECT u.repository_id, u.router, u.base_version, u.opened_at, u.lease_until,
       CASE WHEN u.undecided IS NULL THEN 400 ELSE 350 END AS priority,
       COALESCE('cannot recover an in-doubt push: ' || u.undecided,
                'in-doubt push: the router did not record an outcome') AS reason
  FROM pushes u
  JOIN repositories p ON p.id = u.repository_id
 WHERE u.state = 'open' AND p.removed_at IS NULL
   AND (u.lease_until < :now - :after OR u.lease_until > :now + 600000)
   AND p.id NOT IN (SELECT repository_id FROM adoptions WHERE fileserver_id IS NOT NULL)
UNION ALL
SELECT a.repository_id, NULL, p.version, a.requested_at, NULL, 450,
       'an operator requested adoption of a replica'
  FROM adoptions a
  JOIN repositories p ON p.id = a.repository_id
 WHERE p.removed_at IS NULL AND a.fileserver_id IS NOT NULL;
