-- The fileserver with which the repository last lost a replica. No attempt records that loss.
ALTER TABLE repositories ADD COLUMN lost_replica_on BIGINT;
