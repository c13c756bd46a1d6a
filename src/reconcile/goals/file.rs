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
use trued_model::goal::{GoalEvent, GoalMode, Severity, SubjectKind};
use trued_model::id::FileserverId;
use trued_model::placement::RuleResult;

use super::diagnostic::{Diagnostic, GoalFileError};
use super::header::{self, is_valid_param_name};
use super::sql::{self, GoalQuery};
use super::sqlstate::{HEADER, LIMIT, SYNTAX};
use super::value::{ParamValue, humanize};
use super::{SqlEngine, contract, embedded};
use crate::window::Window;

pub use batch::{Batch, SortKey};
pub use breaker::BreakerSetting;
pub use budget::Budget;
pub use data::GoalData;
use header_values::HeaderValues;
pub use rule::RuleShape;

mod ad_hoc;
mod batch;
mod breaker;
mod budget;
mod comparisons;
mod data;
mod derived;
mod header_values;
mod labels;
mod rule;
mod subject;
mod triggers;

/// Maximum size of a goal file in bytes.
pub const MAX_FILE_BYTES: usize = 256 * 1024;

const MAX_NAME_LEN: usize = 100;
const MAX_ROWS: u64 = 500_000;

/// Long enough for a scan of 38 million repositories and their replicas.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);
/// Built-in goals read indexes, and one that hangs must soon make way for the others.
const BUILTIN_TIMEOUT: Duration = Duration::from_mins(1);

/// Parameters available in every query: the evaluation time and the goal's own name.
const BUILTIN_PARAMS: [&str; 2] = ["now", "goal"];

/// The summary of a goal whose file has none.
pub const DEFAULT_SUMMARY: &str = "The query returns no rows.";

/// The names that the view `features` can contain.
const FEATURES: [&str; 5] = ["backups", "lfs", "mirrors", "webhooks", "zones"];

/// Views that contain only candidates, which are refreshed before a goal reads them.
const CANDIDATE_VIEWS: [&str; 3] = ["candidate_redundancy", "candidates", "surplus_replicas"];

/// A parsed and syntactically checked goal.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct Goal {
    /// Goal name, equal to the file stem.
    pub name: String,
    /// One-sentence statement of the goal, as written in the file.
    pub summary: String,
    /// The kind of subject that each row describes.
    pub subject: SubjectKind,
    /// Whether the query returns the subject's columns. If not, each row gets a derived key.
    pub names_subject: bool,
    /// How the engine interprets the rows.
    pub kind: GoalKind,
    /// Whether this is a placement rule that no copy may break, not even that of a last replica.
    pub is_strict: bool,
    /// How the query of a placement rule reads `placements`.
    pub shape: RuleShape,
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
    /// Whether findings use the priority class for last replicas.
    pub last_replicas: bool,
    /// Severity shown to operators and used in alerts.
    pub severity: Severity,
    /// Whether all violations are within the candidate set.
    pub candidates_only: bool,
    /// Number of unexplained findings above which new repairs are blocked.
    pub circuit_breaker: BreakerSetting,
    /// How many subjects a destructive repair may affect per day without a confirmation.
    pub budget: Budget,
    /// The feature without which the goal is off.
    pub requires: Option<&'static str>,
    /// Parameter values by name.
    pub params: BTreeMap<String, ParamValue>,
    /// Overridden parameter values, as written in the override.
    pub overridden_params: BTreeMap<String, String>,
    pub data: GoalData,
    pub path: PathBuf,
    /// The query as written.
    pub sql: String,
    /// The query as sent to the engine.
    pub query: GoalQuery,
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
    /// Each row is an owner or repository that may not grow while its finding is open.
    StorageLimit,
}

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

    /// Returns the severity at a time. Unless they raise a health code, findings are routine work
    /// while they wait for the window, and until repairs have had time to make progress in it.
    pub fn severity_at(&self, now: Timestamp) -> Severity {
        let is_waiting =
            [now, now - STALLED_AFTER].into_iter().any(|at| self.window_deferral(at).is_some());
        if is_waiting && !self.severity.is_health_code() {
            Severity::Routine
        } else {
            self.severity
        }
    }

    /// Whether findings make health warn at a time. Those of other goals are only shown beside it.
    pub fn warns(&self, now: Timestamp) -> bool {
        let severity = self.severity_at(now);
        // A goal with a health code warns through that code, which has its own mute.
        severity == Severity::High || (self.is_strict && !severity.is_health_code())
    }

    /// Whether the query names a table, view or column.
    pub fn reads(&self, name: &str) -> bool {
        self.query.words.iter().any(|word| word == name)
    }

    /// Whether a single subject can be rechecked. The moves of a balance goal cannot, because each
    /// queued move already counts as done and would make itself appear unnecessary.
    pub fn has_recheck(&self) -> bool {
        self.names_subject && self.kind != GoalKind::Balance
    }

    /// Returns a goal for the violations that this one misses because their repositories are not
    /// candidates, among the IDs above `after` and up to `until`. `None` if that does not apply.
    ///
    /// `surplus_replicas` and single-fault candidates need no such goal. Only wrong cached counts
    /// hide their violations, and the background scan corrects those.
    pub fn outside_candidates(&self, after: i64, until: i64) -> Option<Self> {
        let has_repository = matches!(self.subject, SubjectKind::Repository | SubjectKind::Replica);
        if !(has_repository && self.has_recheck() && self.reads("candidate_redundancy")) {
            return None;
        }
        let in_range = format!("repository_id > {after} AND repository_id <= {until}");
        let prefix = format!(
            r"WITH candidate_redundancy AS NOT MATERIALIZED (
                SELECT *
                  FROM repository_redundancy
                 WHERE {in_range}
                   AND repository_id NOT IN (SELECT repository_id
                                               FROM live_candidates
                                              WHERE {in_range})
              )
              SELECT *
                FROM ("
        );
        // Rows that the query returns without any candidate have another source.
        let suffix = format!(
            r"
              ) AS g
               WHERE {in_range}
                 AND repository_id NOT IN (
                       WITH candidate_redundancy AS NOT MATERIALIZED (
                         SELECT * FROM repository_redundancy WHERE FALSE
                       )
                       SELECT repository_id
                         FROM ({}
                              ) AS g
                        WHERE {in_range})",
            self.query.text
        );
        let mut goal = Self { batch: None, ..self.clone() };
        goal.query.surround(&prefix, &suffix);
        Some(goal)
    }

    /// Whether the subjects of the goal's findings may not grow.
    pub fn is_enforced_storage_limit(&self) -> bool {
        self.kind == GoalKind::StorageLimit && self.mode == GoalMode::Repair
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
            is_relational: self.is_relational(),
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

/// Whether `name` is a valid goal name: 1 to 100 lower case letters, digits, `-` and `_`.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    (1..=MAX_NAME_LEN).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Returns the error for a file larger than [`MAX_FILE_BYTES`].
pub(super) fn too_long_error() -> Diagnostic {
    let message = format!("the file is longer than {MAX_FILE_BYTES} bytes");
    Diagnostic::with_code(0, &message, LIMIT, "shorten the goal")
}

fn name_of(path: &Path) -> Result<String, Diagnostic> {
    let name = stem(path).map(|(name, _)| name).filter(|name| is_valid_name(name));
    let message =
        "invalid goal name: call the file NAME.sql, with lower case letters, digits, - and _";
    name.map(str::to_owned).ok_or_else(|| Diagnostic::new(0, message))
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
    let name = name_of(path)?;
    let params = keys.params().map_err(or_truncated)?;
    let known = bindable_names(&params);
    let query = sql::parse_query(text, header.end, engine, &known)?;
    check_complete(text)?;

    let kinds = ["plain", "placement", "strict-placement", "balance", "storage-limit"];
    let written_kind = keys.one_of("kind", &kinds)?;
    let (kind, default_repair) = match written_kind {
        Some("placement" | "strict-placement") => (GoalKind::Placement, "relocate"),
        Some("balance") => (GoalKind::Balance, "rebalance"),
        Some("storage-limit") => (GoalKind::StorageLimit, "none"),
        _ => (GoalKind::Plain, "none"),
    };
    let repair = keys.find("repair").map_or(default_repair, |line| line.value);
    let repair = (repair != "none").then(|| repair.to_owned());
    let returned_subject = subject::derive(text, header.end, engine);
    let subject = match kind {
        // The query returns disks, from which the planner selects replicas.
        GoalKind::Balance => SubjectKind::Replica,
        _ => returned_subject.unwrap_or(SubjectKind::Key),
    };
    let is_limit = kind == GoalKind::StorageLimit;
    let default_breaker =
        if repair.is_some() || is_limit { BreakerSetting::DEFAULT } else { BreakerSetting::Never };
    let summary = keys.find("summary").map(|line| line.value).filter(|text| !text.is_empty());
    let default_timeout = default_timeout(&name);
    let mut goal = Goal {
        name,
        kind,
        is_strict: written_kind == Some("strict-placement"),
        shape: RuleShape::Row,
        names_subject: returned_subject.is_some(),
        batch: keys.parsed("batch", batch::SYNTAX, Batch::parse)?,
        summary: summary.unwrap_or(DEFAULT_SUMMARY).to_owned(),
        subject,
        schedule: keys.schedule()?,
        window: keys.window()?,
        triggers: keys.triggers()?,
        timeout: keys.timeout()?.unwrap_or(default_timeout),
        max_rows: MAX_ROWS,
        mode: keys.word("mode", GoalMode::ALL, GoalMode::as_str)?.unwrap_or(GoalMode::Repair),
        last_replicas: keys.one_of("class", &["common", "last-replicas"])? == Some("last-replicas"),
        severity: keys
            .word("severity", Severity::ALL, Severity::as_str)?
            .unwrap_or(Severity::Normal),
        candidates_only: reads_candidates(&query),
        circuit_breaker: keys
            .parsed("breaker", breaker::SYNTAX, BreakerSetting::parse)?
            .unwrap_or(default_breaker),
        budget: keys.parsed("budget", budget::SYNTAX, Budget::parse)?.unwrap_or_default(),
        requires: keys.one_of("requires", &FEATURES)?,
        sql: query_text(text, header.end).to_owned(),
        repair,
        params,
        overridden_params: BTreeMap::new(),
        data: GoalData::default(),
        query,
        path: path.to_owned(),
        text: Arc::from(text),
        digest: digest(text),
    };
    // The types of a data table are known only once it is attached.
    if !goal.query.words.iter().any(|word| word.starts_with(crate::data::TABLE_PREFIX)) {
        comparisons::check(&goal, engine)?;
    }
    rule::classify(&mut goal, engine)?;
    check_combinations(&goal, &keys)?;
    if keys.find("triggers").is_none() {
        goal.triggers = triggers::derive(&goal);
    }
    Ok(goal)
}

/// Returns the timeout of a goal whose file sets none.
fn default_timeout(goal: &str) -> Duration {
    if embedded::contains(goal) { BUILTIN_TIMEOUT } else { DEFAULT_TIMEOUT }
}

/// Rejects header keys that contradict each other or the query.
fn check_combinations(goal: &Goal, keys: &HeaderValues<'_>) -> Result<(), Diagnostic> {
    // A key that the header does not set cannot conflict.
    let reject_if_set = |key: &str, problem: &str| match keys.find(key) {
        Some(line) => {
            Err(Diagnostic::new(line.value_offset, format!("`{key}: {}` {problem}", line.value)))
        }
        None => Ok(()),
    };

    let require_subject = |key: &str, allowed: &[SubjectKind]| {
        if allowed.contains(&goal.subject) {
            return Ok(());
        }
        let columns: Vec<_> = allowed.iter().copied().map(contract::subject_hint).collect();
        reject_if_set(key, &format!("requires a query that returns {}", columns.join(", or ")))
    };

    if let Some(subject) = goal.severity.subject() {
        require_subject("severity", &[subject])?;
    }
    if goal.batch.as_ref().is_some_and(|batch| batch.shared) {
        require_subject("batch", &[SubjectKind::Replica])?;
    }
    let unavailable: &[&str] = match goal.kind {
        GoalKind::Plain => &[],
        GoalKind::Placement => {
            require_subject("kind", &[SubjectKind::Replica])?;
            &["requires"]
        }
        GoalKind::Balance => &["batch"],
        GoalKind::StorageLimit => {
            require_subject("kind", &[SubjectKind::Owner, SubjectKind::Repository])?;
            &["repair", "window", "budget", "batch", "class"]
        }
    };
    for key in unavailable {
        reject_if_set(key, "is not available for this kind of goal")?;
    }

    if goal.is_strict && goal.repair.is_none() {
        reject_if_set("kind", "requires a repair, such as `relocate`, or it restricts nothing")?;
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

fn reads_candidates(query: &GoalQuery) -> bool {
    query.words.iter().any(|word| CANDIDATE_VIEWS.contains(&word.as_str()))
}

fn bindable_names(params: &BTreeMap<String, ParamValue>) -> Vec<String> {
    BUILTIN_PARAMS.into_iter().chain(params.keys().map(String::as_str)).map(str::to_owned).collect()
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
