//! Parses and validates a repair file.
//!
//! Parsing is strict, because running with an unintended limit is worse than not starting. Errors
//! for unknown keys, unknown steps and out-of-range limits name the line, the key and the allowed
//! values. Only `summary` and the action are required, plus `subject` for a program.

use std::ops::{Range, RangeInclusive};
use std::str::FromStr;
use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;
use trued_model::goal::SubjectKind;
use trued_model::step::Step;
use trued_model::{ByteSize, units};

use super::limit_keys::{LimitKey, SIZE_RANGE};
use super::{ProgressDeadline, Repair, RepairFileError, RetryPolicy, Throttle};

/// One second to one day. Shorter waits would spin, and longer ones would go unnoticed.
const WAIT_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);
const PER_GIB_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_hours(24);

/// The Jaro-Winkler similarity above which a known word is suggested for an unknown one.
const MIN_SIMILARITY: f64 = 0.85;

/// Allowed values of `lock_after` and `stuck_after`.
const ATTEMPTS_RANGE: RangeInclusive<i64> = 1..=1_000;

const MAX_NAME_BYTES: usize = 64;
const MAX_SUMMARY_BYTES: usize = 200;

/// A repair file before validation. The spans give errors their line numbers.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRepair {
    summary: Spanned<String>,
    subject: Option<Spanned<String>>,
    step: Option<Spanned<String>>,
    program: Option<Spanned<String>>,
    /// Accepted only to explain what replaces it.
    exec: Option<Spanned<Vec<String>>>,
    spread: Option<Spanned<bool>>,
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
    bytes_per_fileserver: Option<Spanned<String>>,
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
        let message = match line.split_once('=') {
            Some((key, _)) if !message.contains(key.trim()) => format!("{}: {message}", key.trim()),
            _ => message,
        };
        RepairFileError { message: with_suggestion(&message), ..found }
    }

    fn keyword<T: FromStr>(&self, key: &str, value: &Spanned<String>) -> Result<T, RepairFileError>
    where
        T::Err: std::fmt::Display,
    {
        value.get_ref().parse().map_err(|error| {
            let steps = Step::ALL.iter().map(|step| step.as_str());
            let known = steps.chain(SubjectKind::ALL.iter().map(|kind| kind.as_str()));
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

    /// Parses a limit in bytes, using the same bounds as run-time overrides.
    fn size(
        &self,
        key: &str,
        value: Option<&Spanned<String>>,
    ) -> Result<Option<ByteSize>, RepairFileError> {
        let Some(value) = value else { return Ok(None) };
        let text = value.get_ref();
        let size = text
            .parse::<ByteSize>()
            .map_err(|error| self.error(Some(value.span()), format!("{key}: {error}")))?;
        if size == ByteSize::ZERO || SIZE_RANGE.contains(&size.as_i64()) {
            return Ok(Some(size));
        }
        let message =
            format!("{key}: {text:?} is neither \"0\" (unlimited) nor within 64KiB to 1TiB");
        Err(self.error(Some(value.span()), message))
    }

    fn duration(
        &self,
        key: &str,
        value: Option<&Spanned<String>>,
        bounds: RangeInclusive<Duration>,
    ) -> Result<Option<Duration>, RepairFileError> {
        let Some(value) = value else { return Ok(None) };
        let at = Some(value.span());
        let duration = units::parse_duration(value.get_ref())
            .map_err(|error| self.error(at.clone(), format!("{key}: {error}")))?;
        if bounds.contains(&duration) {
            return Ok(Some(duration));
        }
        let from = units::format_exact_duration(*bounds.start());
        let to = units::format_exact_duration(*bounds.end());
        Err(self.error(at, format!("{key}: {:?} must be between {from} and {to}", value.get_ref())))
    }
}

/// Returns `; did you mean x?`, or an empty string.
fn suggest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> String {
    known
        .map(|word| (strsim::jaro_winkler(unknown, word), word))
        .max_by(|(left, _), (right, _)| left.total_cmp(right))
        .filter(|(similarity, _)| *similarity > MIN_SIMILARITY)
        .map_or_else(String::new, |(_, word)| format!("; did you mean {word}?"))
}

/// Appends a spelling suggestion to an unknown-field error, chosen from the fields that it lists.
fn with_suggestion(message: &str) -> String {
    // The message quotes the unknown field in backticks, followed by the known ones.
    let mut quoted = message.split('`').skip(1).step_by(2);
    match quoted.next() {
        Some(unknown) if message.contains("unknown field") => {
            format!("{message}{}", suggest(unknown, quoted))
        }
        _ => message.to_owned(),
    }
}

pub(super) fn parse(name: &str, file: &str, text: &str) -> Result<Repair, RepairFileError> {
    let source = SourceFile { file, text };
    check_name(name).map_err(|message| source.error(None, message))?;
    let raw: RawRepair = toml::from_str(text).map_err(|error| source.syntax_error(&error))?;
    let Action { step, program } = parse_action(&source, &raw)?;
    Ok(Repair {
        name: name.to_owned(),
        summary: parse_summary(&source, &raw.summary)?,
        subject: parse_subject(&source, raw.subject.as_ref(), step)?,
        step,
        spread: parse_spread(&source, raw.spread.as_ref(), step)?,
        program,
        throttle: parse_throttle(&source, &raw.throttle)?,
        deadline: parse_deadline(&source, &raw.deadline)?,
        retry: parse_retry(&source, &raw.retry)?,
        text: text.into(),
    })
}

/// Returns the subject kind, which a built-in step implies. `None` means any.
fn parse_subject(
    source: &SourceFile<'_>,
    value: Option<&Spanned<String>>,
    step: Step,
) -> Result<Option<SubjectKind>, RepairFileError> {
    let Some(value) = value else {
        if !step.runs_program() {
            return Ok(step.properties().subject);
        }
        let message = "missing subject: set subject = \"repository\", \"replica\", \
                       \"fileserver\", \"owner\" or \"key\"";
        return Err(source.error(None, message));
    };
    let subject = source.keyword("subject", value)?;
    let Some(required) = step.properties().subject.filter(|required| *required != subject) else {
        return Ok(Some(subject));
    };
    let message = format!("subject: step {step} applies to a {required}, not to a {subject}");
    Err(source.error(Some(value.span()), message))
}

fn parse_spread(
    source: &SourceFile<'_>,
    value: Option<&Spanned<bool>>,
    step: Step,
) -> Result<bool, RepairFileError> {
    let Some(value) = value else { return Ok(false) };
    if step == Step::Replicate {
        return Ok(*value.get_ref());
    }
    let message = format!("spread: applies only to step replicate, not to {step}");
    Err(source.error(Some(value.span()), message))
}

fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name == "fleet" {
        return Err("the file name \"fleet\" is reserved for fleet-wide limits".to_owned());
    }
    let starts_with_letter = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    if starts_with_letter && name.len() <= MAX_NAME_BYTES && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "the file name {name:?} must start with a letter and be at most {MAX_NAME_BYTES} lower \
         case letters, digits and \"-\""
    ))
}

fn parse_summary(
    source: &SourceFile<'_>,
    value: &Spanned<String>,
) -> Result<String, RepairFileError> {
    let text = value.get_ref().trim();
    if text.is_empty() || text.len() > MAX_SUMMARY_BYTES || text.contains('\n') {
        let message = format!("summary: must be one line of 1 to {MAX_SUMMARY_BYTES} bytes");
        return Err(source.error(Some(value.span()), message));
    }
    Ok(text.to_owned())
}

/// What a repair does: a built-in step, or [`Step::Exec`] with a program.
struct Action {
    step: Step,
    program: Option<String>,
}

fn parse_action(source: &SourceFile<'_>, raw: &RawRepair) -> Result<Action, RepairFileError> {
    if let Some(exec) = &raw.exec {
        let message = format!(
            "exec: replace it with program = \"NAME\", and add [programs.NAME] with command = {:?} \
             to the workers' configuration",
            exec.get_ref()
        );
        return Err(source.error(Some(exec.span()), message));
    }
    match (&raw.step, &raw.program) {
        (Some(step), None) => match source.keyword("step", step)? {
            Step::Exec => {
                let message = "step: to run a program, replace step with program = \"NAME\"";
                Err(source.error(Some(step.span()), message))
            }
            step => Ok(Action { step, program: None }),
        },
        (None, Some(program)) => {
            check_program(program.get_ref())
                .map_err(|message| source.error(Some(program.span()), message))?;
            Ok(Action { step: Step::Exec, program: Some(program.get_ref().clone()) })
        }
        (Some(_), Some(program)) => {
            Err(source.error(Some(program.span()), "program: set either step or program, not both"))
        }
        (None, None) => {
            Err(source.error(None, "missing action: set step = \"…\" or program = \"NAME\""))
        }
    }
}

/// A repair only names its program, so that access to the database cannot run arbitrary commands.
fn check_program(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "program: {name:?} is not the NAME of a [programs.NAME] in a worker's configuration"
    ))
}

fn parse_throttle(source: &SourceFile<'_>, raw: &RawThrottle) -> Result<Throttle, RepairFileError> {
    let default = Throttle::default();
    Ok(Throttle {
        in_flight: source
            .limit(LimitKey::IN_FLIGHT, raw.in_flight.as_ref())?
            .unwrap_or(default.in_flight),
        per_fileserver: source
            .limit(LimitKey::PER_FILESERVER, raw.per_fileserver.as_ref())?
            .unwrap_or(default.per_fileserver),
        per_rack: source
            .limit(LimitKey::PER_RACK, raw.per_rack.as_ref())?
            .unwrap_or(default.per_rack),
        starts_per_minute: source
            .limit(LimitKey::STARTS_PER_MINUTE, raw.starts_per_minute.as_ref())?
            .unwrap_or(default.starts_per_minute),
        bytes_per_second: source
            .size(LimitKey::BYTES_PER_SECOND, raw.bytes_per_second.as_ref())?
            .map_or(default.bytes_per_second, ByteSize::as_i64),
        bytes_per_fileserver: source
            .size(LimitKey::BYTES_PER_FILESERVER, raw.bytes_per_fileserver.as_ref())?
            .unwrap_or(default.bytes_per_fileserver),
    })
}

fn parse_deadline(
    source: &SourceFile<'_>,
    raw: &RawDeadline,
) -> Result<ProgressDeadline, RepairFileError> {
    let default = ProgressDeadline::default();
    let base = source.duration("base", raw.base.as_ref(), WAIT_RANGE)?;
    let per_gib = source.duration("per_gib", raw.per_gib.as_ref(), PER_GIB_RANGE)?;
    Ok(ProgressDeadline {
        base: base.unwrap_or(default.base),
        per_gib: per_gib.unwrap_or(default.per_gib),
    })
}

fn parse_retry(source: &SourceFile<'_>, raw: &RawRetry) -> Result<RetryPolicy, RepairFileError> {
    let default = RetryPolicy::default();
    let first = source.duration("first", raw.first.as_ref(), WAIT_RANGE)?;
    let max = source.duration("max", raw.max.as_ref(), WAIT_RANGE)?;
    // An omitted bound gives way to the bound that the file sets.
    let first = first.unwrap_or_else(|| default.first.min(max.unwrap_or(default.max)));
    let max = max.unwrap_or_else(|| default.max.max(first));
    if let (Some(first_text), Some(max_text)) = (&raw.first, &raw.max)
        && max < first
    {
        let message =
            format!("max: {:?} is less than first, {:?}", max_text.get_ref(), first_text.get_ref());
        return Err(source.error(Some(max_text.span()), message));
    }

    let lock_after = source.number("lock_after", raw.lock_after.as_ref(), ATTEMPTS_RANGE)?;
    let stuck_after = source.number("stuck_after", raw.stuck_after.as_ref(), ATTEMPTS_RANGE)?;
    Ok(RetryPolicy {
        first,
        max,
        lock_after: lock_after.unwrap_or(default.lock_after),
        stuck_after: stuck_after.unwrap_or(default.stuck_after),
    })
}
