-- Recent successes by destination, for fileserver_flows. It replaces attempt_history_landed, which
-- lists steps by name and stays only for 0.1. It is built before the next migration, whose views
-- are incomplete until `trued migrate` has filled the table steps.
CREATE INDEX attempt_history_successes ON attempt_history (destination_id, finished_at, step, bytes)
    WHERE outcome = 'succeeded' AND destination_id IS NOT NULL;
