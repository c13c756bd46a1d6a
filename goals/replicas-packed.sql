-- summary:  Replicas have most objects in one pack, and large replicas are indexed.
-- repair:   repack
-- triggers: push-burst, repair-finished
-- breaker:  none
-- batch:    20000 order by repository_id, fileserver_id
-- severity: routine
-- param:    packs = 50
-- param:    loose = 2000
-- param:    unpacked = 1MiB
-- param:    share = 10%
-- param:    age = 7d
-- param:    size = 64MiB
-- param:    interval = 10m
-- param:    readers = 1m
--
-- A repack rewrites the whole replica, so more than :unpacked bytes beside the main pack cause one
-- only if they exceed :share of the replica, or if the last repack is :age old. A busy repository
-- is repacked at most once per :interval. Its agent merges small packs meanwhile. Values of :packs,
-- :loose, :unpacked and :size below the defaults make the query scan all replicas.
--
-- Old packs that a repack had to leave to their readers are deleted after :readers.
SELECT repository_id, fileserver_id, 30 AS priority, bytes, packs, loose, unpacked_bytes,
       CASE WHEN old_packs > 0 THEN 'with ' || old_packs || ' old packs'
            WHEN packs > :packs THEN 'in ' || packs || ' packs'
            WHEN loose > :loose THEN 'with ' || loose || ' loose objects'
            WHEN bytes > :size AND NOT indexed THEN 'without a bitmap or a commit-graph'
            ELSE 'with ' || (unpacked_bytes / 1024) || ' KiB outside its main pack' END AS reason
  FROM replica_details
 WHERE (packs > :packs OR loose > :loose OR unpacked_bytes > :unpacked OR old_packs > 0
        OR (bytes > :size AND NOT indexed))
   AND in_sync AND state = 'live' AND online
   AND (loose > :loose OR (bytes > :size AND NOT indexed) OR last_repacked <= :now - :age
        OR (old_packs > 0 AND COALESCE(repacked_at, 0) <= :now - :readers)
        OR ((packs > :packs OR unpacked_bytes > bytes * :share)
            AND COALESCE(repacked_at, 0) <= :now - :interval));
