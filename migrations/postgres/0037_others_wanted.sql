-- How many replicas a repository wants, without reading its row: three, unless it stands here. Alone here, so that it is built
-- while others write.
CREATE INDEX repositories_others_wanted ON repositories (id, wanted) WHERE wanted <> 3;
