CREATE INDEX lfs_objects_unmoved ON lfs_objects (repository_id) WHERE NOT replicated AND state <> 'purged';
