//! Parses a goal file, which consists of a header and a query.
//!
//! [`Goal::parse`] never panics: it returns a goal or an error with file, line and column. It
//! performs only syntactic checks. Tables and columns are checked by the database engine (see
//! [`session`](super::session)).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use trued_model::Timestamp;
use trued_model::finding::{Deferral, STALLED_AFTER};
use trued_model::goal::{GoalEvent, GoalHealthCode, GoalMode, Severity, SubjectKind};
use trued_model::id::FileserverId;
use trued_model::placement::RuleResult;
use trued_model::window::Window;

use super::SqlEngine;
use super::diagnostic::{Diagnostic, GoalFileError};
use super::header::{self, is_valid_param_name};
use super::sql::{self, GoalQuery};
use super::sqlstate::{HEADER, LIMIT, SYNTAX};
use super::value::{ParamValue, humanize};

pub use batch::{Batch, SortKey};
pub use breaker::BreakerSetting;
pub use budget::Budget;
use header_values::{HeaderValues, parse_integer};
pub use reason::ReasonTemplate;

mod batch;
mod breaker;
mod budget;
mod header_values;
mod reason;

/// Maximum size of a goal file in bytes.
pub const MAX_FILE_BYTES: usize = 256 * 1024;

const MAX_NAME_LEN: usize = 100;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_MAX_ROWS: u64 = 500_000;

/// Parameters available in every query: the evaluation time and the goal's own name.
const BUILTIN_PARAMS: [&str; 2] = ["now", "goal"];

/// Extra parameters available in `recheck`. They identify the subject being rechecked.
pub const SUBJECT_PARAMS: [&str; 4] = ["subject", "repository_id", "fileserver_id", "key"];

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
    /// Whether this is a placement rule that no copy may break, not even that of a last replica.
    pub is_strict: bool,
    /// The reason for rows that return none.
    pub reason: Option<ReasonTemplate>,
    /// The limit on rows per evaluation, if any.
    pub batch: Option<Batch>,
    /// Name of the repair. If `None`, findings are only listed.
    pub repair: Option<String>,
    /// Cron schedule with seconds, in UTC. If `None`, the configured default applies.
    pub schedule: Option<cron::Schedule>,
    /// The times at which repairs may start. If `None`, they always may.
    pub window: Option<Window>,
    /// Events that bring the next evaluation forward.
    pub triggers: Vec<GoalEvent>,
    pub timeout: Duration,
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
    /// How many subjects a destructive repair may affect per day without a confirmation.
    pub budget: Budget,
    /// How to count the subjects that an evaluation covers.
    pub population: Option<Population>,
    /// Parameter values by name.
    pub params: BTreeMap<String, ParamValue>,
    /// Overridden parameter values, as written in the override.
    pub overridden_params: BTreeMap<String, String>,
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

/// The maintained counters that `population` can name.
pub const COUNTERS: [&str; 3] = ["repositories", "replicas", "fileservers"];

impl Goal {
    /// Parses a goal file for one engine. `path` provides the goal's name and appears in errors.
    pub fn parse(path: &Path, text: &str, engine: SqlEngine) -> Result<Self, GoalFileError> {
        parse_goal(path, text, engine).map_err(|error| error.or_code(HEADER).in_file(path, text))
    }

    /// Returns why the goal's repairs cannot start at `now`, if its window is the reason.
    pub fn window_deferral(&self, now: Timestamp) -> Option<Deferral> {
        let repairs = self.repair.is_some() && self.mode == GoalMode::Repair;
        self.window.as_ref().filter(|_| repairs)?.deferral(now)
    }

    /// Returns the `health` header. Without one, findings are routine work while they wait for the
    /// window, and until repairs have had time to make progress in it.
    pub fn health_at(&self, now: Timestamp) -> Option<GoalHealthCode> {
        let is_waiting =
            [now, now - STALLED_AFTER].into_iter().any(|at| self.window_deferral(at).is_some());
        self.health.or(is_waiting.then_some(GoalHealthCode::Routine))
    }

    /// Returns all queries of the goal, the main one first.
    pub fn queries(&self) -> impl Iterator<Item = &GoalQuery> {
        std::iter::once(&self.query).chain(&self.recheck).chain(self.population_query())
    }

    pub const fn population_query(&self) -> Option<&GoalQuery> {
        match &self.population {
            Some(Population::Query(query)) => Some(query),
            _ => None,
        }
    }

    /// Whether the query names a table, view or column.
    pub fn reads(&self, name: &str) -> bool {
        self.query.words.iter().any(|word| word == name)
    }

    /// Whether a single subject can be rechecked. The moves of a balance goal cannot, because each
    /// queued move already counts as done and would make itself appear unnecessary.
    pub fn has_recheck(&self) -> bool {
        self.kind != GoalKind::Balance
    }

    /// Whether the goal restricts where new replicas go. A rule that only observes does not.
    pub fn is_enforced_placement_rule(&self) -> bool {
        self.kind == GoalKind::Placement && self.repair.is_some() && self.mode == GoalMode::Repair
    }

    /// Returns this rule's result for one repository. A failed result forbids nothing until it has
    /// fallen back to the recorded verdicts.
    pub fn rule_result(
        &self,
        forbidden: Result<Arc<BTreeSet<FileserverId>>, Arc<str>>,
    ) -> RuleResult {
        RuleResult {
            goal: self.name.clone(),
            is_strict: self.is_strict,
            error: forbidden.as_ref().err().cloned(),
            forbidden: forbidden.unwrap_or_default(),
        }
    }

    /// Returns the summary with parameters replaced by their values, such as `7 days` for `:age`.
    pub fn rendered_summary(&self) -> String {
        let mut text = self.summary.clone();
        // Replace from the end, so that the earlier offsets stay valid.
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

    /// Formats an error at a byte offset of the goal's file, with file, line and column.
    pub fn format_error(&self, offset: usize, message: String) -> String {
        Diagnostic::new(offset, message).in_file(&self.path, &self.text).to_string()
    }
}

/// Returns the [`Goal::digest`] of a file, which need not be valid.
pub fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

/// Returns the goal name for a file path and, for a variant file, its engine.
pub fn stem(path: &Path) -> Option<(&str, Option<SqlEngine>)> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".sql")?;
    if let Some((name, suffix)) = stem.rsplit_once('.') {
        for engine in [SqlEngine::Postgres, SqlEngine::Sqlite] {
            if suffix == engine.as_str() {
                return Some((name, Some(engine)));
            }
        }
    }
    Some((stem, None))
}

/// Whether `name` is a valid goal name: 1 to 100 lower case letters, digits and hyphens.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=MAX_NAME_LEN).contains(&name.len()) && name.chars().all(is_allowed)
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

    let or_truncated = |error| prefer_truncation_error(text, error);
    let header = header::read(text).map_err(or_truncated)?;
    let keys = HeaderValues::new(&header.lines);
    let name = keys.name(path).map_err(or_truncated)?;
    let params = keys.params().map_err(or_truncated)?;
    let known = bindable_names(&params, &[]);
    let query = sql::parse_query(text, header.end, engine, &known)?;
    check_complete(text)?;

    let repair =
        keys.find("repair").filter(|line| line.value != "none").map(|line| line.value.to_owned());
    let subject = keys.required_word("subject", SubjectKind::ALL, SubjectKind::as_str)?;
    let default_breaker =
        if repair.is_some() { BreakerSetting::DEFAULT } else { BreakerSetting::Never };
    let kind = keys.one_of("kind", &["plain", "placement", "strict-placement", "balance"])?;
    let goal = Goal {
        name,
        kind: match kind {
            Some("placement" | "strict-placement") => GoalKind::Placement,
            Some("balance") => GoalKind::Balance,
            _ => GoalKind::Plain,
        },
        is_strict: kind == Some("strict-placement"),
        reason: keys.parsed("reason", reason::SYNTAX, ReasonTemplate::parse)?,
        batch: keys.parsed("batch", batch::SYNTAX, Batch::parse)?,
        summary: keys.required("summary")?.value.to_owned(),
        subject,
        schedule: keys.schedule()?,
        window: keys.window()?,
        triggers: keys.triggers()?,
        health: keys.word("health", GoalHealthCode::ALL, GoalHealthCode::as_str)?,
        timeout: keys.timeout()?.unwrap_or(DEFAULT_TIMEOUT),
        max_rows: keys
            .positive("max-rows", "an integer", parse_integer)?
            .unwrap_or(DEFAULT_MAX_ROWS),
        mode: keys.word("mode", GoalMode::ALL, GoalMode::as_str)?.unwrap_or(GoalMode::Repair),
        min_consecutive: keys.min_consecutive()?,
        last_replicas: keys.one_of("class", &["common", "last-replicas"])? == Some("last-replicas"),
        severity: keys
            .word("severity", Severity::ALL, Severity::as_str)?
            .unwrap_or(Severity::Normal),
        candidates_only: keys.one_of("scope", &["all", "candidates"])? == Some("candidates"),
        circuit_breaker: keys
            .parsed("breaker", breaker::SYNTAX, BreakerSetting::parse)?
            .unwrap_or(default_breaker),
        budget: keys.parsed("budget", budget::SYNTAX, Budget::parse)?.unwrap_or_default(),
        population: keys.population(text, engine, &known)?,
        recheck: keys.recheck(text, engine, &bindable_names(&params, &SUBJECT_PARAMS))?,
        sql: query_text(text, header.end).to_owned(),
        repair,
        params,
        overridden_params: BTreeMap::new(),
        query,
        path: path.to_owned(),
        text: Arc::from(text),
        digest: digest(text),
    };
    check_combinations(&goal, &keys)?;
    Ok(goal)
}

/// Tables and views with one row per existing replica. A placement rule that depended on them would
/// forbid no destination, and so would move replicas forever.
const REPLICA_TABLES: [&str; 6] = [
    "replicas",
    "replica_details",
    "countable_replicas",
    "healthy_replicas",
    "surplus_replicas",
    "spread_options",
];

/// Rejects header keys that contradict each other or the query.
fn check_combinations(goal: &Goal, keys: &HeaderValues<'_>) -> Result<(), Diagnostic> {
    // A key that the header does not set cannot conflict.
    let reject_if_set = |key: &str, problem: &str| match keys.find(key) {
        Some(line) => {
            Err(Diagnostic::new(line.value_offset, format!("`{key}: {}` {problem}", line.value)))
        }
        None => Ok(()),
    };

    let health_subject = goal.health.and_then(GoalHealthCode::subject).unwrap_or(goal.subject);
    if health_subject != goal.subject {
        reject_if_set("health", &format!("requires `subject: {health_subject}`"))?;
    }
    if goal.min_consecutive > 1 && !goal.triggers.is_empty() {
        let problem = "cannot be combined with `triggers`, which can run evaluations seconds apart";
        reject_if_set("for", problem)?;
    }

    if goal.subject != SubjectKind::Replica {
        let problem = "requires `subject: replica`";
        if goal.kind != GoalKind::Plain {
            reject_if_set("kind", problem)?;
        }
        if goal.batch.as_ref().is_some_and(|batch| batch.shared) {
            reject_if_set("batch", problem)?;
        }
    }

    if goal.is_strict && goal.repair.is_none() {
        reject_if_set("kind", "requires a repair, such as `relocate`, or it restricts nothing")?;
    }
    if goal.kind == GoalKind::Placement {
        if !goal.reads("placements") {
            reject_if_set("kind", "requires a query that reads the view `placements`")?;
        }
        if REPLICA_TABLES.iter().any(|name| goal.reads(name)) {
            let problem = "cannot read tables of replicas, because the query also runs on \
                placements that do not exist yet: use only the columns of `placements`";
            reject_if_set("kind", problem)?;
        }
    }

    if goal.kind == GoalKind::Balance {
        for key in ["batch", "reason", "recheck"] {
            reject_if_set(key, "is not available with `kind: balance`")?;
        }
    }
    Ok(())
}

/// Returns the text after the header, without the empty `--` line that ends the header.
fn query_text(text: &str, header_end: usize) -> &str {
    let rest = text.get(header_end..).unwrap_or_default().trim();
    let (first_line, below) = rest.split_once('\n').unwrap_or((rest, ""));
    let is_separator = first_line.trim_end() == "--"
        && matches!(first_line.chars().nth("--".len()), None | Some('\r' | ' ' | '\t'));
    if is_separator { below.trim_start() } else { rest }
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
    match check_complete(text) {
        Err(truncated) if is_cut => truncated,
        _ => error,
    }
}

fn bindable_names(params: &BTreeMap<String, ParamValue>, more: &[&str]) -> Vec<String> {
    BUILTIN_PARAMS
        .into_iter()
        .chain(params.keys().map(String::as_str))
        .chain(more.iter().copied())
        .map(str::to_owned)
        .collect()
}

/// Returns the parameters in a summary, such as `:age`, with the offset of each colon.
pub fn summary_params(summary: &str) -> Vec<(usize, &str)> {
    let param = |at: usize| {
        let (before, after) = summary.split_at_checked(at)?;
        let rest = after.strip_prefix(':')?;
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let name = rest.get(..end).filter(|name| is_valid_param_name(name))?;
        let starts_word = !before.ends_with(|c: char| c.is_alphanumeric() || c == ':');
        starts_word.then_some((at, name))
    };
    summary.match_indices(':').filter_map(|(at, _)| param(at)).collect()
}

#[cfg(test)]
mod tests;
