//! Deny list of SQL functions for goals, with a reason for each.
//!
//! The list exists to give early, readable errors. It is not the security boundary, which consists
//! of a read-only role, a read-only session and a timeout.

/// The reason a function is denied, and the suggested alternative.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DenyReason {
    pub explanation: &'static str,
    pub hint: &'static str,
}

const fn reason(explanation: &'static str, hint: &'static str) -> DenyReason {
    DenyReason { explanation, hint }
}

const CLOCK: DenyReason = reason(
    "an evaluation must be repeatable",
    "use :now, which is read once from the database's clock",
);
const NONDETERMINISTIC: DenyReason = reason(
    "an evaluation must be repeatable, and this function is not deterministic",
    "remove it, or select by a column",
);
const SLEEP: DenyReason =
    reason("a goal must not wait", "remove it: `-- schedule:` controls when a goal runs");
const SIDE_EFFECT: DenyReason = reason(
    "it has side effects, and goals are read-only",
    "remove it: repairs act on the rows that a goal returns",
);
const EXTERNAL_ACCESS: DenyReason = reason(
    "it accesses files, programs or other servers, and goals may only read tables",
    "query the views that `trued sql` lists instead",
);
const DYNAMIC_SQL: DenyReason =
    reason("it runs text as SQL, which cannot be checked", "write that query inline");
const INDIRECT_CALL: DenyReason = reason("PostgreSQL runs its type name as a function", "use CAST");
const SERVER: DenyReason = reason(
    "it acts on the server or other sessions, and goals may only read tables",
    "use the views that `trued sql` lists",
);

/// Keywords that read the clock without parentheses.
pub const CLOCK_WORDS: [&str; 5] =
    ["current_timestamp", "current_date", "current_time", "localtime", "localtimestamp"];

/// SQLite functions that read the clock when called without a time argument.
pub const CLOCK_DEFAULTS: [&str; 6] =
    ["date", "time", "datetime", "julianday", "unixepoch", "strftime"];

/// Denied function names, grouped by reason.
const DENIED_NAMES: [(DenyReason, &[&str]); 7] = [
    (
        CLOCK,
        &[
            "now",
            "age",
            "clock_timestamp",
            "statement_timestamp",
            "transaction_timestamp",
            "timeofday",
        ],
    ),
    (
        NONDETERMINISTIC,
        &["random", "random_normal", "randomblob", "gen_random_uuid", "gen_random_bytes", "uuid"],
    ),
    (NONDETERMINISTIC, &["currval", "lastval", "changes", "total_changes", "last_insert_rowid"]),
    (
        SIDE_EFFECT,
        &["setseed", "nextval", "setval", "set_config", "txid_current", "lowrite", "loread"],
    ),
    (
        EXTERNAL_ACCESS,
        &["readfile", "writefile", "edit", "load_extension", "fts3_tokenizer", "fsdir", "lsmode"],
    ),
    (DYNAMIC_SQL, &["ts_stat", "ts_rewrite"]),
    (INDIRECT_CALL, &["treat"]),
];

/// Denied name prefixes and their reasons, in matching order.
const DENIED_PREFIXES: [(&str, DenyReason); 12] = [
    ("pg_sleep", SLEEP),
    ("pg_advisory", SIDE_EFFECT),
    ("pg_try_advisory", SIDE_EFFECT),
    ("pg_notify", SIDE_EFFECT),
    ("pg_read", EXTERNAL_ACCESS),
    ("pg_ls", EXTERNAL_ACCESS),
    ("pg_stat_file", EXTERNAL_ACCESS),
    ("pg_", SERVER),
    ("lo_", SIDE_EFFECT),
    ("dblink", EXTERNAL_ACCESS),
    ("uuid_generate", NONDETERMINISTIC),
    ("brin_", SIDE_EFFECT),
];

/// Harmless functions that are exempt from the prefix rules.
const ALLOWED: [&str; 4] = ["pg_typeof", "pg_column_size", "pg_size_pretty", "pg_size_bytes"];

/// Denied names that are also common column names. As PostgreSQL functions of one argument, they
/// do not exist or only read the clock.
pub const COLUMN_NAMES: [&str; 6] = ["now", "age", "changes", "edit", "random", "uuid"];

/// Whether a name is internal to the engine and exposes its files or settings.
pub fn is_engine_internal(name: &str) -> bool {
    ["pragma_", "sqlite_"].iter().any(|start| name.starts_with(start)) || name == "dbstat"
}

/// Returns why a function is denied, or `None` if it is allowed. `name` is in lower case and has no
/// schema.
pub fn deny_reason(name: &str) -> Option<DenyReason> {
    if ALLOWED.contains(&name) {
        return None;
    }
    if CLOCK_WORDS.contains(&name) {
        return Some(CLOCK);
    }
    // PostgreSQL's `query_to_xml` takes its query as text.
    if name.contains("_to_xml") {
        return Some(DYNAMIC_SQL);
    }
    if let Some((reason, _)) = DENIED_NAMES.iter().find(|(_, names)| names.contains(&name)) {
        return Some(*reason);
    }
    DENIED_PREFIXES.iter().find(|(prefix, _)| name.starts_with(prefix)).map(|(_, reason)| *reason)
}
