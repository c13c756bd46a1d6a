//! Parses a goal file, which consists of a header and a query.
//!
//! [`Goal::parse`] never panics: it returns a goal or an error with file, line and column. It
//! performs only syntactic checks. Tables and columns are checked by the database engine (see
//! [`session`](super::session)).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use trued_model::DurationMs;
use trued_model::goal::{GoalEvent, GoalHealthCode, GoalMode, Severity, SubjectKind};

use super::SqlEngine;
use super::diagnostic::{Diagnostic, GoalFileError, did_you_mean};
use super::header::{self, HeaderLine};
use super::sql::{self, GoalQuery};
use super::sqlstate::{HEADER, LIMIT, PARAMETER, SYNTAX};
use super::value::{self, ParamValue};
use crate::header::is_valid_param_name;
use crate::value::humanize;

pub use batch::Batch;
pub use breaker::BreakerSetting;
pub use reason::ReasonTemplate;

mod batch;
mod breaker;
mod reason;

/// Maximum size of a goal file in bytes.
pub const MAX_FILE_BYTES: usize = 256 * 1024;

/// Parameters available in every query: the evaluation time and the goal's own name.
const BUILTIN_PARAMS: [&str; 2] = ["now", "goal"];

/// Extra parameters available in `recheck`. They identify the subject being rechecked.
pub const SUBJECT_PARAMS: [&str; 5] =
    ["subject", "repository_id", "repository_name", "fileserver_id", "key"];

/// A parsed and syntactically checked goal.
#[derive(Debug, Clone, PartialEq)]
pub struct Goal {
    /// Goal name, equal to the file stem.
    pub name: String,
    /// One-sentence statement of the goal, as written in the file.
    pub summary: String,
    /// The kind of subject that each row describes.
    pub subject: SubjectKind,
    /// How the engine interprets the rows.
    pub kind: GoalKind,
    /// The reason for rows that return none.
    pub reason: Option<ReasonTemplate>,
    /// The limit on rows per evaluation, if any.
    pub batch: Option<Batch>,
    /// Name of the repair. If `None`, findings are only listed.
    pub repair: Option<String>,
    /// Cron schedule with seconds, in UTC. If `None`, the configured default applies.
    pub schedule: Option<cron::Schedule>,
    /// Events that bring the next evaluation forward.
    pub triggers: Vec<GoalEvent>,
    /// Evaluation timeout in milliseconds.
    pub timeout: DurationMs,
    /// Maximum number of rows stored as findings.
    pub max_rows: u64,
    /// Whether findings are repaired or only observed.
    pub mode: GoalMode,
    /// Number of consecutive evaluations that must report a finding before its repair starts.
    pub min_consecutive: u32,
    /// Whether findings use the priority class for last replicas.
    pub last_replicas: bool,
    /// Severity shown to operators and used in alerts.
    pub severity: Severity,
    /// Health code that is raised while the goal has findings.
    pub health: Option<GoalHealthCode>,
    /// Whether all violations are within the candidate set.
    pub candidates_only: bool,
    /// Number of unexplained findings above which new repairs are blocked.
    pub circuit_breaker: BreakerSetting,
    /// How to count the subjects that an evaluation covers.
    pub population: Option<Population>,
    /// Parameter values by name.
    pub params: BTreeMap<String, ParamValue>,
    /// Overridden parameter values, as written in the override.
    pub overridden_params: BTreeMap<String, String>,
    /// Name of the configured database that the query runs on.
    pub database: String,
    /// Path of the goal file.
    pub path: PathBuf,
    /// The query as written.
    pub sql: String,
    /// The query as sent to the engine.
    pub query: GoalQuery,
    /// Custom query for rechecking a single subject.
    pub recheck: Option<GoalQuery>,
    /// Full text of the file, used to compute error positions.
    pub text: Arc<str>,
    /// BLAKE3 hash of the file, in hexadecimal.
    pub digest: String,
}

/// How the engine interprets a goal's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GoalKind {
    /// Each row is a violation.
    Plain,
    /// Each row is a misplaced replica. The query also restricts where new replicas go.
    Placement,
    /// Each row is a disk in a pool. The planner selects replicas to move off the overfull ones,
    /// and those replicas are the violations.
    Balance,
}

/// The source of the number of subjects that an evaluation covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Population {
    /// A maintained counter: `repositories`, `replicas` or `fileservers`.
    Counter(&'static str),
    /// A query that returns one number.
    Query(GoalQuery),
}

/// Name of the default database for goals.
pub const FLEET_DATABASE: &str = "fleet";

/// The maintained counters that `population` can name.
pub const COUNTERS: [&str; 3] = ["repositories", "replicas", "fileservers"];

impl Goal {
    /// Parses a goal file for one engine. `path` provides the goal's name and appears in errors.
    ///
    /// # Errors
    /// Returns the file, line and column, the offending key and the allowed values.
    pub fn parse(path: &Path, text: &str, engine: SqlEngine) -> Result<Self, GoalFileError> {
        parse_goal(path, text, engine).map_err(|error| error.or_code(HEADER).in_file(path, text))
    }

    /// Whether the query names a table, view or column.
    #[must_use]
    pub fn reads(&self, name: &str) -> bool {
        self.query.words.iter().any(|word| word == name)
    }

    /// Whether a single subject can be rechecked. The moves of a balance goal cannot, because each
    /// queued move already counts as done and would make itself appear unnecessary.
    #[must_use]
    pub fn has_recheck(&self) -> bool {
        self.kind != GoalKind::Balance
    }

    /// Whether the goal restricts where new replicas go. A rule that only observes does not.
    #[must_use]
    pub fn is_enforced_placement_rule(&self) -> bool {
        self.kind == GoalKind::Placement && self.repair.is_some() && self.mode == GoalMode::Repair
    }

    /// Whether the goal runs on the fleet's own database.
    #[must_use]
    pub fn uses_fleet_database(&self) -> bool {
        self.database == FLEET_DATABASE
    }

    /// Whether rows identify repositories by `repository_name`. An external database may not know
    /// their IDs.
    #[must_use]
    pub fn is_by_name(&self) -> bool {
        !self.uses_fleet_database()
            && self.subject == SubjectKind::Repository
            && self.reads("repository_name")
    }

    /// Formats an error at a byte offset of the goal's file, with file, line and column.
    #[must_use]
    pub fn format_error(&self, offset: usize, message: String) -> String {
        Diagnostic::new(offset, message).in_file(&self.path, &self.text).to_string()
    }
}

/// Returns the database named in a goal's header, or the default if there is none or the header is
/// invalid.
#[must_use]
pub fn database(text: &str) -> &str {
    let header = header::read(text).ok();
    header
        .and_then(|header| {
            header.lines.iter().find(|line| line.key == "database").map(|line| line.value)
        })
        .unwrap_or(FLEET_DATABASE)
}

/// Returns the goal name for a file path and, for a variant file, its engine.
#[must_use]
pub fn stem(path: &Path) -> Option<(&str, Option<SqlEngine>)> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".sql")?;
    let variant = [SqlEngine::Postgres, SqlEngine::Sqlite].into_iter().find_map(|engine| {
        Some((stem.strip_suffix(engine.as_str())?.strip_suffix('.')?, Some(engine)))
    });
    Some(variant.unwrap_or((stem, None)))
}

/// Whether `name` is a valid goal name: 1 to 100 lower case letters, digits and hyphens.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=100).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Returns the error for a file larger than [`MAX_FILE_BYTES`].
pub(super) fn too_long_error() -> Diagnostic {
    let message = format!("the file is longer than {MAX_FILE_BYTES} bytes");
    Diagnostic::with_code(0, &message, LIMIT, "shorten the goal")
}

fn parse_goal(path: &Path, text: &str, engine: SqlEngine) -> Result<Goal, Diagnostic> {
    if text.len() > MAX_FILE_BYTES {
        return Err(too_long_error());
    }
    if text.trim().is_empty() {
        let hint = "delete it and create a new one with `trued goal new`";
        return Err(Diagnostic::with_code(0, "the file is empty", SYNTAX, hint));
    }
    let prefer_truncation_error = |error| prefer_truncation_error(text, error);
    let header = header::read(text).map_err(prefer_truncation_error)?;
    let keys = HeaderValues { lines: &header.lines };
    let name = keys.name(path).map_err(prefer_truncation_error)?;
    let params = keys.params().map_err(prefer_truncation_error)?;
    let known = bindable_names(&params, &[]);
    let query = sql::parse_query(text, header.end, engine, &known)?;
    check_complete(text)?;
    let repair =
        keys.find("repair").filter(|line| line.value != "none").map(|line| line.value.to_owned());
    let subject = keys.required_word("subject", SubjectKind::ALL, SubjectKind::as_str)?;
    let goal = Goal {
        name,
        kind: match keys.one_of("kind", &["plain", "placement", "balance"])? {
            Some("placement") => GoalKind::Placement,
            Some("balance") => GoalKind::Balance,
            _ => GoalKind::Plain,
        },
        reason: keys.parsed("reason", reason::SYNTAX, ReasonTemplate::parse)?,
        batch: keys.parsed("batch", batch::SYNTAX, Batch::parse)?,
        summary: keys.required("summary")?.value.to_owned(),
        subject,
        schedule: keys.schedule()?,
        triggers: keys.triggers()?,
        health: keys.word("health", GoalHealthCode::ALL, GoalHealthCode::as_str)?,
        timeout: keys.timeout()?.unwrap_or(30_000),
        max_rows: keys
            .positive("max-rows", "an integer", parse_integer)?
            .map_or(500_000, i64::unsigned_abs),
        mode: keys.word("mode", GoalMode::ALL, GoalMode::as_str)?.unwrap_or(GoalMode::Repair),
        min_consecutive: keys.min_consecutive()?,
        last_replicas: keys.one_of("class", &["common", "last-replicas"])? == Some("last-replicas"),
        severity: keys
            .word("severity", Severity::ALL, Severity::as_str)?
            .unwrap_or(Severity::Normal),
        candidates_only: keys.one_of("scope", &["all", "candidates"])? == Some("candidates"),
        circuit_breaker: keys.circuit_breaker(repair.is_some())?,
        population: keys.population(text, engine, &known)?,
        database: keys.find("database").map_or(FLEET_DATABASE, |line| line.value).to_owned(),
        recheck: keys.recheck(text, engine, &bindable_names(&params, &SUBJECT_PARAMS))?,
        sql: query_text(text, header.end).to_owned(),
        repair,
        params,
        overridden_params: BTreeMap::new(),
        query,
        path: path.to_owned(),
        text: Arc::from(text),
        digest: blake3::hash(text.as_bytes()).to_hex().to_string(),
    };
    check_combinations(&goal, &keys)?;
    Ok(goal)
}

/// Tables and views with one row per existing replica. A placement rule that depended on them would
/// forbid no destination, and so would move replicas forever.
const REPLICA_TABLES: [&str; 5] =
    ["replicas", "replica_details", "countable_replicas", "healthy_replicas", "surplus_replicas"];

/// Rejects header keys that contradict each other or the query.
fn check_combinations(goal: &Goal, keys: &HeaderValues<'_>) -> Result<(), Diagnostic> {
    let (is_plain, is_balance) = (goal.kind == GoalKind::Plain, goal.kind == GoalKind::Balance);
    let is_shared = goal.batch.as_ref().is_some_and(|batch| batch.shared);
    let is_fleet_replica = goal.subject == SubjectKind::Replica && goal.uses_fleet_database();
    let needs_replica = "requires `subject: replica` on the fleet's database";
    let not_for_balance = "is not available with `kind: balance`";
    let health_subject = goal.health.and_then(GoalHealthCode::subject).unwrap_or(goal.subject);
    let needs_subject = format!("requires `subject: {health_subject}`");
    let conflicts = [
        ("health", health_subject != goal.subject, needs_subject.as_str()),
        (
            "for",
            goal.min_consecutive > 1 && !goal.triggers.is_empty(),
            "cannot be combined with `triggers`, which can run evaluations seconds apart",
        ),
        ("kind", !is_plain && !is_fleet_replica, needs_replica),
        ("batch", is_shared && !is_fleet_replica, needs_replica),
        (
            "kind",
            goal.kind == GoalKind::Placement && !goal.reads("placements"),
            "requires a query that reads the view `placements`",
        ),
        (
            "kind",
            goal.kind == GoalKind::Placement && REPLICA_TABLES.iter().any(|name| goal.reads(name)),
            "cannot read tables of replicas, because the query also runs on placements that do not \
             exist yet: use only the columns of `placements`",
        ),
        ("batch", is_balance, not_for_balance),
        ("reason", is_balance, not_for_balance),
        ("recheck", is_balance, not_for_balance),
    ];
    let conflict = conflicts.into_iter().find_map(|(key, applies, problem)| {
        let line = keys.find(key).filter(|_| applies)?;
        Some(Diagnostic::new(line.value_offset, format!("`{key}: {}` {problem}", line.value)))
    });
    conflict.map_or(Ok(()), Err)
}

/// Returns the text after the header, without the empty `--` line that ends the header.
fn query_text(text: &str, end: usize) -> &str {
    let rest = text.get(end..).unwrap_or_default().trim();
    let after = rest
        .strip_prefix("--")
        .filter(|after| after.is_empty() || after.starts_with(['\n', '\r', ' ', '\t']));
    match after.map(|after| after.split_once('\n').unwrap_or((after, ""))) {
        Some((line, below)) if line.trim().is_empty() => below.trim_start(),
        _ => rest,
    }
}

/// Rejects a file that ends mid-line, which was probably saved incompletely. A truncated query can
/// still be valid, and without its `WHERE` clause it would return everything.
fn check_complete(text: &str) -> Result<(), Diagnostic> {
    if text.ends_with('\n') || text.ends_with(';') {
        return Ok(());
    }
    let message = "the file ends in the middle of a line and may be truncated";
    Err(Diagnostic::with_code(text.len(), message, SYNTAX, "end it with a newline or a semicolon"))
}

/// Replaces an error on an unterminated last header line with the more likely cause, a truncated
/// file.
fn prefer_truncation_error(text: &str, error: Diagnostic) -> Diagnostic {
    let last = text.rsplit('\n').next().unwrap_or_default();
    let is_cut = last.starts_with('-') && error.offset >= text.len() - last.len();
    check_complete(text).err().filter(|_| is_cut).unwrap_or(error)
}

fn bindable_names(params: &BTreeMap<String, ParamValue>, more: &[&str]) -> Vec<String> {
    BUILTIN_PARAMS
        .into_iter()
        .chain(params.keys().map(String::as_str))
        .chain(more.iter().copied())
        .map(str::to_owned)
        .collect()
}

fn parse_integer(text: &str) -> Option<i64> {
    text.replace([',', '_'], "").parse().ok()
}

/// Looks up and parses header values by key.
struct HeaderValues<'a> {
    lines: &'a [HeaderLine<'a>],
}

impl<'a> HeaderValues<'a> {
    fn find(&self, key: &str) -> Option<&'a HeaderLine<'a>> {
        self.lines.iter().find(|line| line.key == key)
    }

    fn required(&self, key: &str) -> Result<&'a HeaderLine<'a>, Diagnostic> {
        let value = match key {
            "goal" => "the name of its file",
            "summary" => "a sentence that is true when the goal is met",
            _ => "repository, replica, fileserver or key",
        };
        let line = self.find(key).ok_or_else(|| {
            // The error applies to the whole header, so report it at the start.
            let offset = self.lines.first().map_or(0, |line| line.key_offset);
            Diagnostic::new(
                offset,
                format!("the header has no {key}: add a line `-- {key}: …`, with {value}"),
            )
        })?;
        if line.value.is_empty() {
            return Err(Diagnostic::new(
                line.value_offset,
                format!("key {key} has no value: write {value}"),
            ));
        }
        Ok(line)
    }

    fn name(&self, path: &Path) -> Result<String, Diagnostic> {
        let line = self.required("goal")?;
        let name = line.value;
        if !is_valid_name(name) {
            let message =
                format!("invalid goal name \"{name}\": use lower case letters, digits and -");
            return Err(Diagnostic::new(line.value_offset, message));
        }
        if stem(path).map(|(stem, _)| stem) != Some(name) {
            let message =
                format!("goal \"{name}\" must have the name of its file: rename one of them");
            return Err(Diagnostic::new(line.value_offset, message));
        }
        Ok(name.to_owned())
    }

    fn one_of(
        &self,
        key: &str,
        allowed: &[&'static str],
    ) -> Result<Option<&'static str>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        if let Some(word) = allowed.iter().find(|word| **word == line.value) {
            return Ok(Some(word));
        }
        // With few choices one is always nearest, so suggest it only for a one-letter typo.
        let given = line.value.to_lowercase();
        let is_close = |word: &&str| allowed.len() > 3 || strsim::osa_distance(&given, word) <= 1;
        let near = did_you_mean(line.value, allowed.iter().copied().filter(is_close));
        Err(invalid_value(line, &format!("one of {}", allowed.join(", ")), &near))
    }

    fn word<T: FromStr + Copy>(
        &self,
        key: &str,
        all: &[T],
        as_str: fn(T) -> &'static str,
    ) -> Result<Option<T>, Diagnostic> {
        let words: Vec<_> = all.iter().map(|variant| as_str(*variant)).collect();
        Ok(self.one_of(key, &words)?.and_then(|word| word.parse().ok()))
    }

    fn required_word<T: FromStr + Copy>(
        &self,
        key: &str,
        all: &[T],
        as_str: fn(T) -> &'static str,
    ) -> Result<T, Diagnostic> {
        let line = self.required(key)?;
        self.word(key, all, as_str)?.ok_or_else(|| invalid_value(line, "a valid value", ""))
    }

    fn positive(
        &self,
        key: &str,
        expected: &str,
        read: fn(&str) -> Option<i64>,
    ) -> Result<Option<i64>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        let number = read(line.value).filter(|number| *number > 0);
        number.map(Some).ok_or_else(|| invalid_value(line, &format!("{expected}, above 0"), ""))
    }

    fn parsed<T>(
        &self,
        key: &str,
        syntax: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Diagnostic> {
        let value = |line: &HeaderLine<'_>| {
            parse(line.value).ok_or_else(|| invalid_value(line, syntax, ""))
        };
        self.find(key).map(value).transpose()
    }

    fn timeout(&self) -> Result<Option<DurationMs>, Diagnostic> {
        let hint =
            self.find("timeout").map_or_else(String::new, |line| value::duration_hint(line.value));
        let read = self.positive("timeout", value::DURATION_SYNTAX, value::duration);
        read.map_err(|error| Diagnostic::new(error.offset, error.message + &hint))
    }

    fn min_consecutive(&self) -> Result<u32, Diagnostic> {
        let number =
            self.positive("for", "an integer number of evaluations", parse_integer)?.unwrap_or(1);
        let line = self.find("for");
        u32::try_from(number).map_err(|_| {
            line.map_or(Diagnostic::new(0, ""), |line| {
                invalid_value(line, "within the supported range", "")
            })
        })
    }

    fn schedule(&self) -> Result<Option<cron::Schedule>, Diagnostic> {
        let Some(line) = self.find("schedule") else { return Ok(None) };
        let expected = "cron with seconds, UTC, such as `0 */2 * * * *`";
        let schedule = trued_model::cron::parse(line.value);
        schedule.map(Some).map_err(|reason| invalid_value(line, expected, &format!("; {reason}")))
    }

    fn triggers(&self) -> Result<Vec<GoalEvent>, Diagnostic> {
        let Some(line) = self.find("triggers") else { return Ok(Vec::new()) };
        let events: Vec<_> = GoalEvent::ALL.iter().map(|event| event.as_str()).collect();
        let parse = |value: &str| {
            value.parse().map_err(|_| {
                let value_offset = line.value_offset + line.value.find(value).unwrap_or(0);
                let item = HeaderLine { value, value_offset, ..line.clone() };
                let near = did_you_mean(value, events.iter().copied());
                invalid_value(&item, &format!("one of {}", events.join(", ")), &near)
            })
        };
        line.value.split(',').map(str::trim).map(parse).collect()
    }

    fn params(&self) -> Result<BTreeMap<String, ParamValue>, Diagnostic> {
        let mut params = BTreeMap::new();
        for line in self.lines.iter().filter(|line| line.key == "param") {
            let expected = "name = value, the name in lower case, digits and _";
            let (name, text) =
                line.value.split_once('=').ok_or_else(|| invalid_value(line, expected, ""))?;
            let (name, text) = (name.trim(), text.trim());
            if !header::is_valid_param_name(name) {
                return Err(invalid_value(line, expected, ""));
            }
            let is_reserved = BUILTIN_PARAMS.contains(&name)
                || SUBJECT_PARAMS.contains(&name)
                || params.contains_key(name);
            if is_reserved {
                let message = format!(
                    "param {name}: this name is already in use: rename it or remove the line"
                );
                return Err(Diagnostic::new(line.value_offset, message));
            }
            let value = ParamValue::parse(text).map_err(|reason| {
                Diagnostic::new(line.value_offset, format!("param {name}: {reason}"))
            })?;
            params.insert(name.to_owned(), value);
        }
        Ok(params)
    }

    /// Parses the circuit breaker threshold: `100`, `20%`, both, or `none`.
    fn circuit_breaker(&self, has_repair: bool) -> Result<BreakerSetting, Diagnostic> {
        let Some(line) = self.find("breaker") else {
            return Ok(if has_repair { BreakerSetting::DEFAULT } else { BreakerSetting::Never });
        };
        BreakerSetting::parse(line.value).ok_or_else(|| invalid_value(line, breaker::SYNTAX, ""))
    }

    fn population(
        &self,
        text: &str,
        engine: SqlEngine,
        known: &[String],
    ) -> Result<Option<Population>, Diagnostic> {
        let Some(line) = self.find("population") else { return Ok(None) };
        if let Some(counter) = COUNTERS.iter().find(|counter| **counter == line.value) {
            return Ok(Some(Population::Counter(counter)));
        }
        if !line.value.contains(char::is_whitespace) {
            let near = did_you_mean(line.value, COUNTERS);
            return Err(invalid_value(
                line,
                &format!("one of {}, or a query on one line", COUNTERS.join(", ")),
                &near,
            ));
        }
        Ok(self.query(text, "population", engine, known)?.map(Population::Query))
    }

    /// Parses the recheck query. It must use a subject parameter, or it would give the same result
    /// for every subject.
    fn recheck(
        &self,
        text: &str,
        engine: SqlEngine,
        known: &[String],
    ) -> Result<Option<GoalQuery>, Diagnostic> {
        let query = self.query(text, "recheck", engine, known)?;
        let uses_subject = |query: &GoalQuery| {
            query.names.iter().any(|name| SUBJECT_PARAMS.contains(&name.as_str()))
        };
        match (query, self.find("recheck")) {
            (Some(query), Some(line)) if !uses_subject(&query) => {
                let names = SUBJECT_PARAMS.map(|name| format!(":{name}")).join(", ");
                let message = "recheck: the query does not use a subject parameter";
                Err(Diagnostic::with_code(
                    line.value_offset,
                    message,
                    PARAMETER,
                    &format!("compare with one of {names}"),
                ))
            }
            (query, _) => Ok(query),
        }
    }

    /// Parses a single-line query in the header.
    fn query(
        &self,
        text: &str,
        key: &str,
        engine: SqlEngine,
        known: &[String],
    ) -> Result<Option<GoalQuery>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        let until = text.get(..line.value_offset + line.value.len()).unwrap_or(text);
        let query = sql::parse_query(until, line.value_offset, engine, known);
        query.map(Some).map_err(|error| error.for_key(key))
    }
}

fn invalid_value(line: &HeaderLine<'_>, allowed: &str, more: &str) -> Diagnostic {
    Diagnostic::new(
        line.value_offset,
        format!("key {}: \"{}\" is not {allowed}{more}", line.key, line.value),
    )
}

impl Goal {
    /// Returns the summary with parameters replaced by their values, such as `7 days` for `:age`.
    #[must_use]
    pub fn rendered_summary(&self) -> String {
        let mut text = self.summary.clone();
        for (at, name) in summary_params(&self.summary).into_iter().rev() {
            let written = self
                .overridden_params
                .get(name)
                .map(String::as_str)
                .or_else(|| header::param(&self.text, name));
            if let Some(value) = written {
                text.replace_range(at..=at + name.len(), &humanize(value));
            }
        }
        text
    }
}

/// Returns the parameters in a summary, such as `:age`, with the offset of each colon.
#[must_use]
pub fn summary_params(summary: &str) -> Vec<(usize, &str)> {
    let param = |at: usize| {
        let (before, after) = summary.split_at_checked(at)?;
        let rest = after.strip_prefix(':')?;
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let name = rest.get(..end).filter(|name| is_valid_param_name(name))?;
        let begins = !before.ends_with(|c: char| c.is_alphanumeric() || c == ':');
        begins.then_some((at, name))
    };
    summary.match_indices(':').filter_map(|(at, _)| param(at)).collect()
}

#[cfg(test)]
mod tests;
