-- summary:  Every webhook event is delivered within :after.
-- triggers: none
-- requires: webhooks
-- severity: high
-- param:    after = 5m
--
-- Returns one row per webhook, with its oldest event. Only the first event of each repository has a
-- due_at; the others wait for it.
WITH overdue AS (
  SELECT webhook, min(id) AS oldest_id, count(*) AS delayed_events
    FROM webhook_events
   WHERE due_at IS NOT NULL AND created_at < :now - :after
   GROUP BY webhook
)
SELECT 'webhook ' || o.webhook AS key, o.delayed_events, e.repository, e.created_at,
       e.failures, e.error,
       'an event of ' || COALESCE(e.repository, 'the fleet') || ' is undelivered: '
           || COALESCE(e.error, 'no controller has tried to send it') AS reason
  FROM overdue o
  JOIN webhook_events e ON e.id = o.oldest_id;
