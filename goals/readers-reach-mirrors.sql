-- summary:  No name is relayed for :lasting without a mirror, and no login waits for failed ones.
-- triggers: none
-- severity: high
-- param:    lasting = 10m
--
-- It does not require mirrors, because a prefix whose stored token can read nothing has none.
SELECT r.subject AS key,
       'relayed to the forge without a mirror, so it cannot be read in an outage' AS reason
  FROM forge_refusals r
 WHERE r.kind = 'unmirrored' AND r.expires_at > :now
   AND NOT EXISTS (SELECT 1 FROM repositories p
                    WHERE p.name IN (r.subject, lower(r.subject)) AND p.removed_at IS NULL)
 GROUP BY r.subject
HAVING max(r.refused_at) - min(r.refused_at) >= :lasting
 UNION ALL
SELECT DISTINCT 'logins of ' || subject,
       'logins wait, because the forge keeps rejecting those of ' || subject
  FROM forge_refusals
 WHERE kind = 'delay' AND expires_at > :now;
