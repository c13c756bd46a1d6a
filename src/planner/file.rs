//! A repair definition, as read from its file.
//!
//! Parsing is strict, because running with an unintended limit is worse than not starting. Errors
//! for unknown keys, unknown steps and out-of-range limits name the line, the key and the allowed
//! values. Only `summary` and the action are required, plus `subject` for a program.

use std::ops::{Range, RangeInclusive};
use std::path::{Component, Path};
use std::str::FromStr;
use std::sync::Arc;

use serde::Deserialize;
use toml::Spanned;
use trued_model::attempt::Step;
use trued_model::goal::SubjectKind;
use trued_model::{DurationMs, units};

use crate::limits::{BANDWIDTH_RANGE, LimitKey};

/// A repair definition.
#[derive(Debug, Clone, PartialEq)]
pub struct Repair {
    /// Repair name, taken from the file stem.
    pub name: String,
    /// One-sentence description.
    pub summary: String,
    /// The kind of subject that the repair applies to.
    pub subject: SubjectKind,
    /// The step to perform.
    pub step: Step,
    /// Whether the new replica must be in a rack that has none yet. Only for [`Step::Replicate`].
    pub distinct_rack: bool,
    /// The program and its arguments for an `exec` repair. Otherwise empty.
    pub exec: Vec<String>,
    /// Concurrency and rate limits.
    pub throttle: Throttle,
    /// Progress deadline.
    pub deadline: ProgressDeadline,
    /// Retry policy.
    pub retry: RetryPolicy,
    /// The file's source text.
    pub text: Arc<str>,
}

/// Concurrency and rate limits. A copy counts against both its source and its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Throttle {
    /// Maximum concurrent attempts in the fleet.
    pub in_flight: u32,
    /// Maximum concurrent attempts involving one fileserver.
    pub per_fileserver: u32,
    /// Maximum concurrent attempts involving one rack.
    pub per_rack: u32,
    /// Maximum attempts admitted per minute.
    pub starts_per_minute: u32,
    /// Bandwidth limit of one copy. 0 means unlimited.
    pub bytes_per_second: i64,
}

/// Maximum time that an attempt may go without progress: `base + per_gib × size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProgressDeadline {
    /// Base time in milliseconds.
    pub base_ms: DurationMs,
    /// Additional milliseconds per GiB.
    pub per_gib_ms: DurationMs,
}

/// Exponential backoff from `first` to `max`, with full jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Initial backoff in milliseconds.
    pub first_ms: DurationMs,
    /// Maximum backoff in milliseconds.
    pub max_ms: DurationMs,
    /// Ineffective attempts before the next takes the write lock.
    pub lock_after: i32,
    /// Ineffective attempts before the finding is marked stuck.
    pub stuck_after: i32,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            in_flight: 100,
            per_fileserver: 2,
            per_rack: 20,
            starts_per_minute: 600,
            bytes_per_second: 0,
        }
    }
}

impl Default for ProgressDeadline {
    fn default() -> Self {
        Self { base_ms: 120_000, per_gib_ms: 120_000 }
    }
}

impl Default for RetryPolicy {
    /// The finding is stuck long before `lock_after`, so a repair blocks pushes only on request.
    fn default() -> Self {
        Self { first_ms: 30_000, max_ms: 3_600_000, lock_after: 1_000, stuck_after: 12 }
    }
}

/// An error in a repair file, with its location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {message}")]
pub struct RepairFileError {
    /// The file name given to the parser.
    pub file: String,
    /// Line number, starting at 1.
    pub line: usize,
    /// The error, including the key and the allowed values.
    pub message: String,
}

/// Returns the subject kind that a step requires, or `None` if it accepts any.
#[must_use]
pub const fn subject_of(step: Step) -> Option<SubjectKind> {
    match step {
        Step::Replicate
        | Step::RecoverPush
        | Step::SetReplication
        | Step::BackUp
        | Step::VerifyBackup
        | Step::ExpireBackups
        | Step::ReconcileLfs
        | Step::ScrubLfs
        | Step::PullMirror => Some(SubjectKind::Repository),
        Step::Resync
        | Step::Verify
        | Step::Move
        | Step::MoveRemoved
        | Step::Scrub
        | Step::Repack
        | Step::PurgeUnreachable
        | Step::Resume
        | Step::Remove
        | Step::Purge => Some(SubjectKind::Replica),
        Step::Exec => None,
    }
}

impl Repair {
    /// Parses a repair file. `name` is the file stem, and `file` is the name used in errors.
    ///
    /// # Errors
    /// Returns the first error found.
    pub fn parse(name: &str, file: &str, text: &str) -> Result<Self, RepairFileError> {
        parse(name, file, text)
    }

    /// Returns whether attempts may be cancelled for a more urgent finding. True for checks and
    /// for steps that may take hours.
    #[must_use]
    pub const fn is_preemptible(&self) -> bool {
        matches!(self.step, Step::Verify | Step::PurgeUnreachable) || self.step.is_background()
    }

    /// Returns whether the repair only changes where a repository is stored, as opposed to adding
    /// a missing replica. Such a repair can always wait.
    #[must_use]
    pub const fn is_relocation(&self) -> bool {
        matches!(self.step, Step::Move) || self.distinct_rack
    }

    /// Returns whether the repair applies to this kind of subject.
    #[must_use]
    pub fn applies_to(&self, subject: SubjectKind) -> bool {
        self.subject == subject
    }
}

impl ProgressDeadline {
    /// Returns the progress deadline in milliseconds for a transfer of `bytes`.
    #[must_use]
    pub fn for_bytes(&self, bytes: i64) -> DurationMs {
        let transfer_ms =
            i128::from(self.per_gib_ms) * i128::from(bytes.max(0)) / i128::from(1_i64 << 30);
        self.base_ms.saturating_add(DurationMs::try_from(transfer_ms).unwrap_or(DurationMs::MAX))
    }
}

impl RetryPolicy {
    /// Returns the maximum backoff after attempt `n`, counted from 1, before jitter.
    #[must_use]
    pub fn ceiling(&self, n: i32) -> DurationMs {
        let doublings = u32::try_from(n.saturating_sub(1)).unwrap_or(0).min(40);
        self.first_ms.saturating_mul(1_i64 << doublings).min(self.max_ms)
    }

    /// Returns a random backoff between zero and [`RetryPolicy::ceiling`] after attempt `n`, so
    /// that simultaneous failures do not retry together.
    #[must_use]
    pub fn backoff(&self, n: i32, random: u64) -> DurationMs {
        let wait = (u128::from(random) * (u128::from(self.ceiling(n).unsigned_abs()) + 1)) >> 64;
        DurationMs::try_from(wait).unwrap_or(self.max_ms)
    }
}

/// One second to one day. Shorter waits would spin, and longer ones would go unnoticed.
const WAIT_RANGE: RangeInclusive<DurationMs> = 1_000..=86_400_000;

/// Command lines are written by hand, so small limits suffice.
const MAX_ARGUMENTS: usize = 64;
const MAX_ARGUMENT_BYTES: usize = 8 << 10;

/// A repair file before validation. The spans give errors their line numbers.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRepair {
    summary: Spanned<String>,
    subject: Option<Spanned<String>>,
    step: Option<Spanned<String>>,
    exec: Option<Spanned<Vec<String>>>,
    distinct_rack: Option<Spanned<bool>>,
    #[serde(default)]
    throttle: RawThrottle,
    #[serde(default)]
    deadline: RawDeadline,
    #[serde(default)]
    retry: RawRetry,
}

/// The `[throttle]` table before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawThrottle {
    in_flight: Option<Spanned<i64>>,
    per_fileserver: Option<Spanned<i64>>,
    per_rack: Option<Spanned<i64>>,
    starts_per_minute: Option<Spanned<i64>>,
    bytes_per_second: Option<Spanned<String>>,
}

/// The `[deadline]` table before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawDeadline {
    base: Option<Spanned<String>>,
    per_gib: Option<Spanned<String>>,
}

/// The `[retry]` table before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRetry {
    first: Option<Spanned<String>>,
    max: Option<Spanned<String>>,
    lock_after: Option<Spanned<i64>>,
    stuck_after: Option<Spanned<i64>>,
}

/// The file being parsed, used to locate errors.
struct SourceFile<'a> {
    file: &'a str,
    text: &'a str,
}

impl SourceFile<'_> {
    fn error(&self, span: Option<Range<usize>>, message: impl Into<String>) -> RepairFileError {
        let start = span.map_or(0, |span| span.start.min(self.text.len()));
        let line = 1 + self.text.bytes().take(start).filter(|byte| *byte == b'\n').count();
        RepairFileError { file: self.file.to_owned(), line, message: message.into() }
    }

    /// Converts a TOML error, adding the key on the failing line if the message lacks it.
    fn syntax_error(&self, error: &toml::de::Error) -> RepairFileError {
        let message = error.message().replace('\n', ", ");
        let found = self.error(error.span(), "");
        let line = self.text.lines().nth(found.line - 1).unwrap_or_default();
        let key =
            line.split_once('=').map(|(key, _)| key.trim()).filter(|key| !message.contains(*key));
        let message = key.map_or_else(|| message.clone(), |key| format!("{key}: {message}"));
        RepairFileError { message: with_suggestion(&message), ..found }
    }

    fn keyword<T: FromStr>(&self, key: &str, value: &Spanned<String>) -> Result<T, RepairFileError>
    where
        T::Err: std::fmt::Display,
    {
        value.get_ref().parse().map_err(|error| {
            let known = KEYWORDS.iter().copied();
            self.error(
                Some(value.span()),
                format!("{key}: {error}{}", suggest(value.get_ref(), known)),
            )
        })
    }

    fn number<T: TryFrom<i64>>(
        &self,
        key: &str,
        value: Option<&Spanned<i64>>,
        bounds: RangeInclusive<i64>,
    ) -> Result<Option<T>, RepairFileError> {
        let Some(value) = value else { return Ok(None) };
        let number = *value.get_ref();
        let out_of_range = || {
            let message =
                format!("{key}: {number} must be between {} and {}", bounds.start(), bounds.end());
            self.error(Some(value.span()), message)
        };
        if !bounds.contains(&number) {
            return Err(out_of_range());
        }
        T::try_from(number).map(Some).map_err(|_| out_of_range())
    }

    /// Parses a limit, using the same bounds as run-time overrides.
    fn limit(
        &self,
        key: &str,
        value: Option<&Spanned<i64>>,
    ) -> Result<Option<u32>, RepairFileError> {
        self.number(key, value, LimitKey::bounds_of(key))
    }

    fn duration(
        &self,
        key: &str,
        value: Option<&Spanned<String>>,
        bounds: RangeInclusive<DurationMs>,
    ) -> Result<Option<DurationMs>, RepairFileError> {
        let Some(value) = value else { return Ok(None) };
        let at = Some(value.span());
        let ms = units::parse_duration(value.get_ref())
            .map_err(|error| self.error(at.clone(), format!("{key}: {error}")))?;
        if bounds.contains(&ms) {
            return Ok(Some(ms));
        }
        let (from, to) = (
            units::format_exact_duration(*bounds.start()),
            units::format_exact_duration(*bounds.end()),
        );
        Err(self.error(at, format!("{key}: {:?} must be between {from} and {to}", value.get_ref())))
    }
}

/// All step and subject keywords.
const KEYWORDS: [&str; Step::ALL.len() + SubjectKind::ALL.len()] = {
    let mut words = [""; Step::ALL.len() + SubjectKind::ALL.len()];
    let mut at = 0;
    while at < words.len() {
        words[at] = if at < Step::ALL.len() {
            Step::ALL[at].as_str()
        } else {
            SubjectKind::ALL[at - Step::ALL.len()].as_str()
        };
        at += 1;
    }
    words
};

/// Returns `; did you mean x?`, or an empty string.
fn suggest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> String {
    known
        .map(|word| (strsim::jaro_winkler(unknown, word), word))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .filter(|(similarity, _)| *similarity > 0.85)
        .map_or_else(String::new, |(_, word)| format!("; did you mean {word}?"))
}

/// Appends a spelling suggestion to an unknown-field error, chosen from the fields that it lists.
fn with_suggestion(message: &str) -> String {
    let mut quoted = message.split('`').skip(1).step_by(2);
    match quoted.next() {
        Some(unknown) if message.contains("unknown field") => {
            format!("{message}{}", suggest(unknown, quoted))
        }
        _ => message.to_owned(),
    }
}

fn parse(name: &str, file: &str, text: &str) -> Result<Repair, RepairFileError> {
    let source = SourceFile { file, text };
    check_name(name).map_err(|message| source.error(None, message))?;
    let raw: RawRepair = toml::from_str(text).map_err(|error| source.syntax_error(&error))?;
    let (step, exec) = parse_action(&source, &raw)?;
    let repair = Repair {
        name: name.to_owned(),
        summary: parse_summary(&source, &raw.summary)?,
        subject: parse_subject(&source, raw.subject.as_ref(), step)?,
        step,
        distinct_rack: parse_distinct_rack(&source, raw.distinct_rack.as_ref(), step)?,
        exec,
        throttle: parse_throttle(&source, &raw.throttle)?,
        deadline: parse_deadline(&source, &raw.deadline)?,
        retry: parse_retry(&source, &raw.retry)?,
        text: text.into(),
    };
    Ok(repair)
}

/// Returns the subject kind, which a built-in step implies.
fn parse_subject(
    source: &SourceFile<'_>,
    value: Option<&Spanned<String>>,
    step: Step,
) -> Result<SubjectKind, RepairFileError> {
    let Some(value) = value else {
        let message = "missing subject: set subject = \"repository\", \"replica\", \
                       \"fileserver\" or \"key\"";
        return subject_of(step).ok_or_else(|| source.error(None, message));
    };
    let subject = source.keyword("subject", value)?;
    let Some(required) = subject_of(step).filter(|required| *required != subject) else {
        return Ok(subject);
    };
    let message = format!("subject: step {step} applies to a {required}, not to a {subject}");
    Err(source.error(Some(value.span()), message))
}

fn parse_distinct_rack(
    source: &SourceFile<'_>,
    value: Option<&Spanned<bool>>,
    step: Step,
) -> Result<bool, RepairFileError> {
    let Some(value) = value else { return Ok(false) };
    if step == Step::Replicate {
        return Ok(*value.get_ref());
    }
    let message = format!("distinct_rack: applies only to step replicate, not to {step}");
    Err(source.error(Some(value.span()), message))
}

fn check_name(name: &str) -> Result<(), String> {
    let lower = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name == "fleet" {
        return Err("the file name \"fleet\" is reserved for fleet-wide limits".to_owned());
    }
    let starts = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    if starts && name.len() <= 64 && name.bytes().all(lower) {
        return Ok(());
    }
    Err(format!("the file name {name:?} must be at most 64 lower case letters, digits and \"-\""))
}

fn parse_summary(
    source: &SourceFile<'_>,
    value: &Spanned<String>,
) -> Result<String, RepairFileError> {
    let text = value.get_ref().trim();
    if text.is_empty() || text.len() > 200 || text.contains('\n') {
        let message = "summary: must be one line of 1 to 200 bytes";
        return Err(source.error(Some(value.span()), message));
    }
    Ok(text.to_owned())
}

/// Parses the repair's action: a built-in step or a program.
fn parse_action(
    source: &SourceFile<'_>,
    raw: &RawRepair,
) -> Result<(Step, Vec<String>), RepairFileError> {
    match (&raw.step, &raw.exec) {
        (Some(step), None) => match source.keyword("step", step)? {
            Step::Exec => {
                let message =
                    "step: to run a program, replace step with exec = [\"/path/to/program\", …]";
                Err(source.error(Some(step.span()), message))
            }
            step => Ok((step, Vec::new())),
        },
        (None, Some(exec)) => {
            check_program(exec.get_ref())
                .map_err(|message| source.error(Some(exec.span()), message))?;
            Ok((Step::Exec, exec.get_ref().clone()))
        }
        (Some(_), Some(exec)) => {
            Err(source.error(Some(exec.span()), "exec: set either step or exec, not both"))
        }
        (None, None) => {
            Err(source
                .error(None, "missing action: set step = \"…\" or exec = [\"/path/to/program\"]"))
        }
    }
}

/// Validates an argument list. It is never run through a shell or looked up in `PATH`.
fn check_program(exec: &[String]) -> Result<(), String> {
    let Some(program) = exec.first() else {
        return Err("exec: the list is empty; start it with the program's path".to_owned());
    };
    let is_normalized = Path::new(program)
        .components()
        .all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if !program.starts_with('/') || !is_normalized || program.ends_with('/') {
        return Err(format!("exec: {program:?} is not the absolute path of a program"));
    }
    if exec.len() > MAX_ARGUMENTS
        || exec.iter().map(String::len).sum::<usize>() > MAX_ARGUMENT_BYTES
    {
        return Err(format!(
            "exec: more than {MAX_ARGUMENTS} arguments or {MAX_ARGUMENT_BYTES} bytes"
        ));
    }
    match exec.iter().find(|argument| argument.contains('\0')) {
        Some(argument) => Err(format!("exec: {argument:?} contains a zero byte")),
        None => Ok(()),
    }
}

fn parse_throttle(source: &SourceFile<'_>, raw: &RawThrottle) -> Result<Throttle, RepairFileError> {
    let default = Throttle::default();
    let rate = raw.bytes_per_second.as_ref().map(|rate| parse_bandwidth(source, rate));
    Ok(Throttle {
        in_flight: source.limit("in_flight", raw.in_flight.as_ref())?.unwrap_or(default.in_flight),
        per_fileserver: source
            .limit("per_fileserver", raw.per_fileserver.as_ref())?
            .unwrap_or(default.per_fileserver),
        per_rack: source.limit("per_rack", raw.per_rack.as_ref())?.unwrap_or(default.per_rack),
        starts_per_minute: source
            .limit("starts_per_minute", raw.starts_per_minute.as_ref())?
            .unwrap_or(default.starts_per_minute),
        bytes_per_second: rate.transpose()?.unwrap_or(default.bytes_per_second),
    })
}

fn parse_bandwidth(
    source: &SourceFile<'_>,
    rate: &Spanned<String>,
) -> Result<i64, RepairFileError> {
    let bytes_per_second = units::parse_size(rate.get_ref())
        .map_err(|error| source.error(Some(rate.span()), format!("bytes_per_second: {error}")))?;
    if bytes_per_second != 0 && !BANDWIDTH_RANGE.contains(&bytes_per_second) {
        let message = format!(
            "bytes_per_second: {:?} is neither \"0\" (unlimited) nor within 64KiB to 1TiB",
            rate.get_ref()
        );
        return Err(source.error(Some(rate.span()), message));
    }
    Ok(bytes_per_second)
}

fn parse_deadline(
    source: &SourceFile<'_>,
    raw: &RawDeadline,
) -> Result<ProgressDeadline, RepairFileError> {
    let default = ProgressDeadline::default();
    let base = source.duration("base", raw.base.as_ref(), WAIT_RANGE)?;
    let per_gib = source.duration("per_gib", raw.per_gib.as_ref(), 0..=86_400_000)?;
    Ok(ProgressDeadline {
        base_ms: base.unwrap_or(default.base_ms),
        per_gib_ms: per_gib.unwrap_or(default.per_gib_ms),
    })
}

fn parse_retry(source: &SourceFile<'_>, raw: &RawRetry) -> Result<RetryPolicy, RepairFileError> {
    let default = RetryPolicy::default();
    let first = source.duration("first", raw.first.as_ref(), WAIT_RANGE)?;
    let max = source.duration("max", raw.max.as_ref(), WAIT_RANGE)?;
    // An omitted bound gives way to the bound that the file sets.
    let first_ms = first.unwrap_or_else(|| default.first_ms.min(max.unwrap_or(default.max_ms)));
    let max_ms = max.unwrap_or_else(|| default.max_ms.max(first_ms));
    if let (Some(first), Some(max)) = (&raw.first, &raw.max)
        && max_ms < first_ms
    {
        let message = format!("max: {:?} is less than first, {:?}", max.get_ref(), first.get_ref());
        return Err(source.error(Some(max.span()), message));
    }
    let lock_after = source.number("lock_after", raw.lock_after.as_ref(), 1..=1_000)?;
    let stuck_after = source.number("stuck_after", raw.stuck_after.as_ref(), 1..=1_000)?;
    Ok(RetryPolicy {
        first_ms,
        max_ms,
        lock_after: lock_after.unwrap_or(default.lock_after),
        stuck_after: stuck_after.unwrap_or(default.stuck_after),
    })
}

#[cfg(test)]
mod tests;
