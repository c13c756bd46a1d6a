-- A former name redirects to the last repository that had it: the row with the highest generation.
ALTER TABLE former_names ADD COLUMN generation BIGINT NOT NULL DEFAULT 0;
CREATE INDEX former_names_by_name ON former_names (name, generation, repository_id);

-- An operator explicitly chose the initial HEAD, so the first push must not move it.
ALTER TABLE repositories ADD COLUMN head_pinned BOOLEAN NOT NULL DEFAULT FALSE;
