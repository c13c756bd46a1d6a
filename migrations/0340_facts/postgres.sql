-- A session keeps the function's plans, and may make them while the table is empty.
CREATE FUNCTION token_details_copy() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
    IF TG_OP <> 'INSERT' THEN
        DELETE FROM token_details WHERE kind = OLD.kind AND name = OLD.name;
    END IF;
    IF TG_OP <> 'DELETE' THEN
        INSERT INTO token_details (kind, name, created_at, expires_at, used_at, revoked_at)
        VALUES (NEW.kind, NEW.name, NEW.created_at, NEW.expires_at, NEW.used_at, NEW.revoked_at);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER tokens_changed AFTER INSERT OR UPDATE OR DELETE ON tokens
    FOR EACH ROW EXECUTE FUNCTION token_details_copy();

CREATE VIEW branch_rule_details AS
  SELECT r.value ->> 'name' AS rule, r.value -> 'repositories' AS repository_patterns,
         r.value -> 'labels' AS labels, r.value -> 'refs' AS ref_patterns,
         NULLIF(r.value -> 'users', 'null') AS user_patterns,
         CAST(r.value ->> 'allow_force_push' AS BOOLEAN) AS allow_force_push,
         CAST(r.value ->> 'allow_deletion' AS BOOLEAN) AS allow_deletion
    FROM branch_rules b, jsonb_array_elements(CAST(b.rules AS JSONB)) r
   WHERE b.id = 1;

-- The patterns of a rule become one regular expression. OFFSET 0 has it built only once.
CREATE VIEW protected_repositories AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner, r.rule
    FROM repositories p
    JOIN (SELECT rule, labels,
                 (SELECT string_agg(replace(replace(
                           regexp_replace(pattern, '([][\\^$.|?*+(){}])', '\\\1', 'g'),
                           '\*\*', '.*'), '\*', '[^/]*'), '|')
                    FROM jsonb_array_elements_text(repository_patterns) pattern) AS names
            FROM branch_rule_details
          OFFSET 0) r
      ON r.names IS NULL OR p.name ~ ('^(?:' || r.names || ')$')
   WHERE p.removed_at IS NULL
     AND (SELECT count(*) FROM jsonb_each_text(r.labels) needed
           WHERE NOT EXISTS (SELECT 1 FROM repository_labels l
                              WHERE l.repository_id = p.id AND l.key = needed.key
                                AND l.value = needed.value)) = 0;

-- The pushes since the last count are added here, so that no push pays for counting. A version
-- whose commands the log lacks makes the number unknown.
CREATE VIEW ref_counts AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner,
         p.counted_refs
         + (SELECT CASE WHEN count(DISTINCT u.base_version) = p.version - p.counted_version
                        THEN count(c.value ->> 'new') - count(c.value ->> 'old')
                   END
              FROM pushes u, jsonb_array_elements(u.commands) c
             WHERE u.repository_id = p.id AND u.state = 'committed'
               AND u.base_version >= p.counted_version) AS refs
    FROM repositories p
   WHERE p.removed_at IS NULL;
