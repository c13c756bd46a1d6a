-- goal:       agents-current
-- summary:    Every reachable fileserver runs at least the minimum agent and git versions.
-- subject:    fileserver
-- population: fileservers
-- severity:   low
-- param:      agent = "0.1.0"
-- param:      git = "2.39"
--
-- Raise the minimum at the start of a rolling upgrade. The findings then list the fileservers that
-- still need upgrading.
--
-- Versions are compared numerically, so 2.9 is older than 2.39. Anything after the third number
-- (-rc.1, .windows.1) is ignored. Fileservers that are offline, retiring or have not reported a
-- version are skipped.
--
-- The query splits versions with ltrim because both database engines support it.
WITH said(text) AS (
  SELECT agent_version FROM fileservers WHERE agent_version IS NOT NULL
   UNION SELECT git_version FROM fileservers WHERE git_version IS NOT NULL
   UNION SELECT :agent UNION SELECT :git
), first(text, one, rest) AS (
  SELECT text, substr(text, 1, length(text) - length(ltrim(text, '0123456789'))), substr(ltrim(text, '0123456789'), 2)
    FROM said
), second(text, one, two, rest) AS (
  SELECT text, one, substr(rest, 1, length(rest) - length(ltrim(rest, '0123456789'))), substr(ltrim(rest, '0123456789'), 2)
    FROM first
), third(text, one, two, three) AS (
  SELECT text, one, two, substr(rest, 1, length(rest) - length(ltrim(rest, '0123456789'))) FROM second
), versions(text, number) AS (
  SELECT text, CAST('0' || substr(one, 1, 6) AS BIGINT) * 1000000000000 + CAST('0' || substr(two, 1, 6) AS BIGINT) * 1000000
                 + CAST('0' || substr(three, 1, 6) AS BIGINT)
    FROM third
)
SELECT f.id AS fileserver_id,
       CASE WHEN a.number < least_agent.number THEN 'agent ' || f.agent_version || ', the minimum is ' || :agent
            ELSE 'git ' || f.git_version || ', the minimum is ' || :git END AS reason,
       f.agent_version, f.git_version
  FROM fileservers f
  JOIN versions least_agent ON least_agent.text = :agent
  JOIN versions least_git ON least_git.text = :git
  LEFT JOIN versions a ON a.text = f.agent_version
  LEFT JOIN versions g ON g.text = f.git_version
 WHERE f.health <> 'offline' AND f.intent <> 'retire'
   AND (a.number < least_agent.number OR g.number < least_git.number);
