-- Removals and undeletes that have yet to be recorded next to a replica on disk.
CREATE TABLE removal_markers (
    repository_id BIGINT  NOT NULL,  -- the repository
    fileserver_id BIGINT  NOT NULL,  -- the fileserver that has not stored the marker yet
    removed       BOOLEAN NOT NULL,  -- false after an undelete
    changed_at    BIGINT  NOT NULL,  -- time of the removal or undelete
    version       BIGINT  NOT NULL,  -- the version of the repository at that time
    PRIMARY KEY (repository_id, fileserver_id)
);

INSERT INTO removal_markers (repository_id, fileserver_id, removed, changed_at, version)
SELECT p.id, r.fileserver_id, TRUE, p.removed_at, p.version
  FROM repositories p JOIN replicas r ON r.repository_id = p.id WHERE p.removed_at IS NOT NULL;
