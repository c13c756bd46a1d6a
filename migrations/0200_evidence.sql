-- What the controllers know about errors of the database's clock, as JSON.
ALTER TABLE fleet_settings ADD COLUMN clock_state TEXT NOT NULL DEFAULT '{}';

-- When the agent last reported another root directory than before, or NULL.
ALTER TABLE fileservers ADD COLUMN root_changed_at BIGINT;

-- When the TLS certificate that the component serves to clients expires, or NULL if it has none.
ALTER TABLE components ADD COLUMN certificate_expires_at BIGINT;
-- When the component last said so. After a rollback, its heartbeats no longer do.
ALTER TABLE components ADD COLUMN certificate_seen_at BIGINT;

-- The level and the codes that webhooks last heard of, separated by spaces.
ALTER TABLE fleet_settings ADD COLUMN announced_health TEXT NOT NULL DEFAULT 'HEALTH_OK';
