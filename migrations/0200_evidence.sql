-- What the controllers know about errors of the database's clock, as JSON.
ALTER TABLE fleet_settings ADD COLUMN clock_state TEXT NOT NULL DEFAULT '{}';

-- When the agent last reported another root directory than before, or NULL.
ALTER TABLE fileservers ADD COLUMN root_changed_at BIGINT;
