CREATE TRIGGER tokens_inserted AFTER INSERT ON tokens BEGIN
    INSERT INTO token_details (kind, name, created_at, expires_at, used_at, revoked_at)
    VALUES (NEW.kind, NEW.name, NEW.created_at, NEW.expires_at, NEW.used_at, NEW.revoked_at);
END;
CREATE TRIGGER tokens_updated AFTER UPDATE ON tokens BEGIN
    DELETE FROM token_details WHERE kind = OLD.kind AND name = OLD.name;
    INSERT INTO token_details (kind, name, created_at, expires_at, used_at, revoked_at)
    VALUES (NEW.kind, NEW.name, NEW.created_at, NEW.expires_at, NEW.used_at, NEW.revoked_at);
END;
CREATE TRIGGER tokens_deleted AFTER DELETE ON tokens BEGIN
    DELETE FROM token_details WHERE kind = OLD.kind AND name = OLD.name;
END;

CREATE VIEW branch_rule_details AS
  SELECT r.value ->> 'name' AS rule, r.value ->> 'repositories' AS repository_patterns,
         r.value ->> 'labels' AS labels, r.value ->> 'refs' AS ref_patterns,
         r.value ->> 'users' AS user_patterns,
         r.value ->> 'allow_force_push' AS allow_force_push,
         r.value ->> 'allow_deletion' AS allow_deletion
    FROM branch_rules b, json_each(b.rules) r
   WHERE b.id = 1;

-- A star of GLOB also matches slashes, so GLOB alone decides only if no star took one, or if all
-- stars are double. Otherwise the pattern and the name are consumed character by character.
CREATE VIEW protected_repositories AS
  WITH r AS MATERIALIZED (SELECT rule, repository_patterns, labels FROM branch_rule_details)
  SELECT p.id AS repository_id, p.name AS repository, p.owner, r.rule
    FROM repositories p, r
   WHERE p.removed_at IS NULL
     AND (r.repository_patterns = '[]' OR EXISTS (
           SELECT 1
             FROM json_each(r.repository_patterns) g
            WHERE CASE
                  WHEN p.name NOT GLOB replace(replace(g.value, '[', '[[]'), '?', '[?]') THEN FALSE
                  WHEN instr(replace(g.value, '**', ''), '*') = 0 THEN TRUE
                  WHEN length(p.name) - length(replace(p.name, '/', ''))
                       = length(g.value) - length(replace(g.value, '/', '')) THEN TRUE
                  ELSE EXISTS (
                    WITH RECURSIVE rest (pattern, name) AS (
                      SELECT g.value, p.name
                       UNION
                      SELECT substr(pattern, CASE WHEN pattern LIKE '**%' THEN 3 ELSE 2 END), name
                        FROM rest
                       WHERE pattern LIKE '*%'
                       UNION
                      SELECT substr(pattern, CASE WHEN pattern LIKE '*%' THEN 1 ELSE 2 END),
                             substr(name, 2)
                        FROM rest
                       WHERE name <> ''
                         AND CASE WHEN pattern LIKE '*%'
                                  THEN pattern LIKE '**%' OR name NOT LIKE '/%'
                                  ELSE substr(pattern, 1, 1) = substr(name, 1, 1) END)
                    SELECT 1 FROM rest WHERE pattern = '' AND name = '')
                  END))
     AND (SELECT count(*) FROM json_each(r.labels) needed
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
              FROM pushes u, json_each(u.commands) c
             WHERE u.repository_id = p.id AND u.state = 'committed'
               AND u.base_version >= p.counted_version) AS refs
    FROM repositories p
   WHERE p.removed_at IS NULL;
