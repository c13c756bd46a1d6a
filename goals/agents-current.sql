-- goal:       agents-current
-- summary:    Every reachable fileserver runs at least the minimum agent and git versions.
-- subject:    fileserver
-- population: fileservers
-- severity:   low
-- reason:     runs agent {agent_version} and git {git_version}
-- param:      agent = v0.1.0
-- param:      git = v2.39
--
-- Raise the minimum at the start of a rolling upgrade. The findings then list the fileservers that
-- still need upgrading.
SELECT id AS fileserver_id, agent_version, git_version
  FROM fileservers
 WHERE health <> 'offline' AND intent <> 'retire'
   AND (agent_version_number < :agent OR git_version_number < :git);
