-- After a failed pull, when a reader may cause the next one.
ALTER TABLE mirrors ADD COLUMN retry_at BIGINT NOT NULL DEFAULT 0;
-- The name below the same prefix to which the upstream redirects.
ALTER TABLE mirrors ADD COLUMN renamed_to TEXT;
-- When the upstream last served a client that this hold keeps from the mirror.
ALTER TABLE mirror_holds ADD COLUMN relayed_at BIGINT;
-- The earlier values of url, separated by spaces.
ALTER TABLE mirrored_prefixes ADD COLUMN former_urls TEXT NOT NULL DEFAULT '';
-- Whether a lookup has found one repository under two spellings.
ALTER TABLE mirrored_prefixes ADD COLUMN ignores_case BOOLEAN NOT NULL DEFAULT FALSE;

-- Credentials that the external authorizer has allowed to read a repository.
CREATE TABLE forge_readers (
    credential    TEXT NOT NULL,    -- keyed digest
    repository_id BIGINT NOT NULL REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    question      TEXT NOT NULL,    -- the URL at which the authorizer was asked
    user_name     TEXT NOT NULL,    -- the user that it named
    allowed_at    BIGINT NOT NULL,  -- renewed rarely
    denied_at     BIGINT NOT NULL DEFAULT 0,  -- the row counts only if allowed_at is later
    expires_at    BIGINT NOT NULL,  -- when the row is deleted
    PRIMARY KEY (credential, repository_id)
);
CREATE INDEX forge_readers_by_repository ON forge_readers (repository_id);
CREATE INDEX forge_readers_by_expiry ON forge_readers (expires_at);

-- What forges have refused lately, and what that has cost clients. The subject of each kind:
--   login       the client's address, or a digest of the stored credentials
--   rate-limit  the host that has asked pulls to wait
--   delay       the login subject whose failures have made other logins wait
--   unmirrored  the name that was relayed because it has got no mirror
CREATE TABLE forge_refusals (
    kind       TEXT NOT NULL,    -- login, rate-limit, delay or unmirrored
    subject    TEXT NOT NULL,    -- depends on the kind
    refused_at BIGINT NOT NULL,  -- time of the response
    expires_at BIGINT NOT NULL   -- until when it counts
);
CREATE INDEX forge_refusals_by_subject ON forge_refusals (kind, subject);

--- One row for each mirror that the tokens of its upstream cannot read.
---
--- - `kind`: `gone` if the upstream lacks it, `denied` if the upstream refuses the stored
---   credentials, or `replaced` if the upstream is empty or has another history
--- - `reason`: what the pull found, and what to do
--- - `awaits_admin`: whether it was replaced, or refuses pulls although it has served a client in
---   the last ten minutes. A deleted upstream needs nobody
CREATE VIEW held_mirrors AS
  SELECT h.repository_id, h.kind, h.reason,
         h.kind = 'replaced'
           OR (COALESCE(h.relayed_at, 0) > (SELECT now FROM clock) - 600000
               AND (h.kind = 'denied'
                    OR (SELECT m.due_at FROM mirrors m WHERE m.repository_id = h.repository_id)
                       > (SELECT now FROM clock))) AS awaits_admin
    FROM mirror_holds h
   WHERE h.kind <> 'rule'
     AND (h.kind = 'gone'
          OR NOT EXISTS (SELECT 1
                           FROM mirror_holds other
                          WHERE other.repository_id = h.repository_id
                            AND (other.kind = 'gone'
                                 OR (other.kind = 'replaced' AND h.kind = 'denied'))));
