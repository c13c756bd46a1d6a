CREATE INDEX repositories_lfs_sizes ON repositories (id, lfs_bytes) WHERE lfs_bytes > 0;
