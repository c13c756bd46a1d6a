//! SQLSTATE codes used in goal errors.
//!
//! Errors have the form `problem (42703); hint`, whether they come from `trued`, PostgreSQL or
//! SQLite. The codes are listed at
//! <https://www.postgresql.org/docs/current/errcodes-appendix.html>.

/// `syntax_error`. Also used for an empty or truncated file and for multiple statements.
pub const SYNTAX: &str = "42601";
/// `read_only_sql_transaction`: the query would write.
pub const READ_ONLY: &str = "25006";
/// `insufficient_privilege`: goals may not use this function or table.
pub const FORBIDDEN: &str = "42501";
/// `query_canceled`: the query timed out.
pub const CANCELLED: &str = "57014";
/// `undefined_column`.
pub const COLUMN: &str = "42703";
/// `duplicate_column`.
pub const DUPLICATE: &str = "42701";
/// `undefined_parameter`.
pub const PARAMETER: &str = "42P02";
/// `datatype_mismatch`.
pub const DATATYPE: &str = "42804";
/// `null_value_not_allowed`.
pub const NULL: &str = "22004";
/// `invalid_parameter_value`: the value is out of range.
pub const VALUE: &str = "22023";
/// `character_not_in_repertoire`: the file is not valid UTF-8.
pub const ENCODING: &str = "22021";
/// `config_file_error`: the goal's header is invalid.
pub const HEADER: &str = "F0000";
/// `undefined_file`.
pub const FILE: &str = "58P01";
/// `program_limit_exceeded`.
pub const LIMIT: &str = "54000";
/// `too_many_columns`.
pub const COLUMNS: &str = "54011";

/// Prefixes of the most common SQLite messages, with the code that PostgreSQL returns for the same
/// mistake.
const SQLITE_PREFIXES: [(&str, &str); 7] = [
    ("near \"", SYNTAX),
    ("incomplete input", SYNTAX),
    ("unrecognized token", SYNTAX),
    ("no such column", COLUMN),
    ("no such table", "42P01"),
    ("no such function", "42883"),
    ("attempt to write", READ_ONLY),
];

/// Returns the SQLSTATE for a common SQLite message. SQLite has no such codes itself.
pub fn from_sqlite(message: &str) -> Option<&'static str> {
    SQLITE_PREFIXES.iter().find(|(prefix, _)| message.starts_with(prefix)).map(|(_, code)| *code)
}

/// Formats an error as `problem (code); hint`.
pub fn message(problem: &str, code: &str, hint: &str) -> String {
    format!("{problem} ({code}); {hint}")
}
