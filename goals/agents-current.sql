-- summary:  Every reachable fileserver runs at least the minimum agent and git versions.
-- severity: low
-- param:    agent = v0.1.0
-- param:    git = v2.39
--
-- Raise the minimum at the start of a rolling upgrade. The findings then list the fileservers that
-- still need upgrading.
SELECT fileserver_id, agent_version, git_version,
       'runs agent ' || COALESCE(agent_version, 'unknown')
           || ' and git ' || COALESCE(git_version, 'unknown') AS reason
  FROM fileserver_status
 WHERE health <> 'offline' AND intent <> 'retire'
   AND (agent_version_number < :agent OR git_version_number < :git);
