-- goal:       replicas-packed
-- summary:    Replicas have few packs and loose objects, and large replicas are indexed.
-- subject:    replica
-- repair:     repack
-- triggers:   push-burst, repair-finished
-- population: replicas
-- breaker:    none
-- batch:      20000 order by repository_id, fileserver_id
-- health:     routine
-- param:      packs = 20
-- param:      loose = 2000
-- param:      size = 64MiB
-- param:      interval = 10m
--
-- A busy repository exceeds :packs again within minutes, so it is repacked at most once per
-- :interval. Its agent merges small packs meanwhile. Values of :packs, :loose and :size below the
-- defaults make the query scan all replicas.
SELECT repository_id, fileserver_id, 30 AS priority, bytes, packs, loose,
       CASE WHEN packs > :packs THEN 'in ' || packs || ' packs'
            WHEN loose > :loose THEN 'with ' || loose || ' loose objects'
            ELSE 'without a bitmap or a commit-graph' END AS reason
  FROM replica_details
 WHERE (packs > :packs OR loose > :loose OR (bytes > :size AND NOT indexed))
   AND in_sync AND state = 'live' AND online
   AND (loose > :loose OR (bytes > :size AND NOT indexed)
        OR COALESCE(repacked_at, 0) <= :now - :interval);
