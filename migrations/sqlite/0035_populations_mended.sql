-- How often the audit has corrected a population. Who counted before the last correction makes none: it may be the same.
INSERT INTO counters (name, value) VALUES ('populations_mended', 0);
