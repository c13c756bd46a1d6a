//! SQLSTATE: the codes by which PostgreSQL calls what may be wrong with a query.
//!
//! Whatever refuses a goal's query, this program, PostgreSQL or SQLite, people see one form, `what
//! is wrong (42703); what to do`, and the same code for the same mistake. SQLite has no such codes:
//! its messages are looked up here. They are listed at
//! <https://www.postgresql.org/docs/current/errcodes-appendix.html>.

/// `syntax_error`: also what ends too early, is nothing at all, or is more than one statement.
pub const SYNTAX: &str = "42601";
/// `read_only_sql_transaction`: it would write.
pub const READ_ONLY: &str = "25006";
/// `insufficient_privilege`: a function or a table that is not for goals.
pub const FORBIDDEN: &str = "42501";
/// `query_canceled`: it took longer than it may.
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
/// `invalid_parameter_value`: of the right type, and out of its bounds.
pub const VALUE: &str = "22023";
/// `character_not_in_repertoire`: no text.
pub const ENCODING: &str = "22021";
/// `foreign_key_violation`: what it names is not there.
pub const REFERENCE: &str = "23503";
/// `config_file_error`: what is wrong with the header, of which no database knows.
pub const HEADER: &str = "F0000";
/// `undefined_file`.
pub const FILE: &str = "58P01";
/// `program_limit_exceeded`.
pub const LIMIT: &str = "54000";
/// `too_many_columns`.
pub const COLUMNS: &str = "54011";

/// How messages of SQLite begin, and their codes; of two that begin alike the longer one comes
/// first.
const BEGINNINGS: [(&str, &str); 30] = [
    ("near \"", SYNTAX),
    ("incomplete input", SYNTAX),
    ("unrecognized token", SYNTAX),
    ("no such column", COLUMN),
    ("cannot join using column", COLUMN),
    ("no such table", "42P01"),
    ("no such function", "42883"),
    ("wrong number of arguments to function", "42883"),
    ("no such window", "42704"),
    ("no such collation sequence", "42704"),
    ("ambiguous column name", "42702"),
    ("misuse of aggregate", "42803"),
    ("misuse of window function", "42P20"),
    ("aggregate functions are not allowed", "42803"),
    ("a GROUP BY clause is required before HAVING", "42803"),
    ("HAVING clause on a non-aggregate query", "42803"),
    ("SELECTs to the left and right", SYNTAX),
    ("sub-select returns", SYNTAX),
    ("row value misused", SYNTAX),
    ("circular reference", "42P19"),
    ("integer overflow", "22003"),
    ("malformed JSON", "22032"),
    ("attempt to write", READ_ONLY),
    ("not authorized", FORBIDDEN),
    ("interrupted", CANCELLED),
    ("too many columns", COLUMNS),
    ("too many", LIMIT),
    ("string or blob too big", LIMIT),
    ("Expression tree is too large", "54001"),
    ("parser stack overflow", "54001"),
];

/// What stands in the middle of messages that begin with a number or a name.
const PARTS: [(&str, &str); 4] = [
    (" ORDER BY term ", "42P10"),
    (" GROUP BY term ", "42P10"),
    (" values for ", "42P10"),
    ("syntax error", SYNTAX),
];

/// SQLite's own numbers, for messages that are not known.
const NUMBERS: [(i32, &str); 16] = [
    (1, "42000"),
    (3, FORBIDDEN),
    (5, "55P03"),
    (6, "55P03"),
    (7, "53200"),
    (8, READ_ONLY),
    (9, CANCELLED),
    (10, "58030"),
    (11, "XX001"),
    (13, "53100"),
    (14, "58P01"),
    (18, LIMIT),
    (20, DATATYPE),
    (23, FORBIDDEN),
    (25, PARAMETER),
    (26, "XX001"),
];

/// What to do about a code, or about all that begin so, where nothing nearer is known; the longer
/// ones come first.
const HINTS: [(&str, &str); 8] = [
    (SYNTAX, "something is missing, misspelt or too much there or right before it"),
    (READ_ONLY, "a goal returns what is wrong, and a repair mends it"),
    (FORBIDDEN, "what may be read is in docs/reference/tables.md"),
    ("42883", "look at the function's name, and at how many values of which type it takes"),
    (DATATYPE, "CAST(x AS type) makes a value of one type of another"),
    ("22012", "leave out what is zero, or write NULLIF(x, 0)"),
    ("22", "leave out the rows whose value does not fit, or return something else for them"),
    ("54", "return less, or ask for it in fewer words"),
];

/// The code of what SQLite says, by its words, or else by its number.
#[must_use]
pub fn of_sqlite(message: &str, number: i32) -> &'static str {
    let begins = BEGINNINGS.iter().find(|(start, _)| message.starts_with(start));
    let known = begins.or_else(|| PARTS.iter().find(|(part, _)| message.contains(part)));
    let numbered = || NUMBERS.iter().find(|(one, _)| *one == number).map(|(_, code)| *code);
    known.map(|(_, code)| *code).or_else(numbered).unwrap_or("XX000")
}

/// What to do, where no more is known of an error than its code.
#[must_use]
pub fn hint(code: &str) -> &'static str {
    let known = HINTS.iter().find(|(start, _)| code.starts_with(start));
    known.map_or("`trued goal check FILE` tries the mended text", |(_, hint)| *hint)
}

/// An error as people see it, behind its place.
#[must_use]
pub fn said(what: &str, code: &str, hint: &str) -> String {
    format!("{what} ({code}); {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_sqlite_says_has_the_code_that_postgresql_gives_for_it() {
        for (message, number, code) in [
            ("near \"SELEC\": syntax error", 1, "42601"),
            ("incomplete input", 1, "42601"),
            ("unrecognized token: \"1GiB\"", 1, "42601"),
            (
                "SELECTs to the left and right of UNION do not have the same number of result columns",
                1,
                "42601",
            ),
            ("no such column: r.nmae", 1, "42703"),
            ("no such table: rakcs", 1, "42P01"),
            ("no such function: lenght", 1, "42883"),
            ("wrong number of arguments to function substr()", 1, "42883"),
            ("ambiguous column name: id", 1, "42702"),
            ("misuse of aggregate: count()", 1, "42803"),
            ("1st ORDER BY term out of range - should be between 1 and 1", 1, "42P10"),
            ("too many columns in result set", 1, "54011"),
            ("too many terms in compound SELECT", 1, "54000"),
            ("attempt to write a readonly database", 8, "25006"),
            ("not authorized", 23, "42501"),
            ("interrupted", 9, "57014"),
            ("datatype mismatch", 20, "42804"),
            ("database is locked", 5, "55P03"),
            ("something new", 1, "42000"),
            ("something new", 99, "XX000"),
        ] {
            assert_eq!(of_sqlite(message, number), code, "{message}");
        }
    }

    #[test]
    fn every_code_has_five_signs_and_a_hint() {
        let messages = BEGINNINGS.iter().chain(&PARTS).map(|(_, code)| *code);
        for code in messages.chain(NUMBERS.iter().map(|(_, code)| *code)) {
            assert!(code.len() == 5 && code.bytes().all(|sign| sign.is_ascii_alphanumeric()), "{code}");
            assert!(!hint(code).is_empty(), "{code}");
        }
        assert_eq!(hint("22012"), "leave out what is zero, or write NULLIF(x, 0)");
        assert_eq!(said("it is wrong", "42601", "mend it"), "it is wrong (42601); mend it");
    }
}
