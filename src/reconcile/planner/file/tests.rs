//! Tests of repair files: their keys, defaults and error messages.

use super::*;
use proptest::prelude::*;
use trued_model::rng::Rng;

const VALID_FILE: &str = r#"# A file that sets every key.
# The tests edit it and expect these line numbers.
summary = "Create one more replica."
subject = "repository"
step    = "replicate"

[throttle]
in_flight         = 400
per_fileserver    = 4
per_rack          = 40
starts_per_minute = 6000
bytes_per_second  = "100MiB"

[deadline]
base    = "3m"
per_gib = "4m"

[retry]
first       = "30s"
max         = "1h"
lock_after  = 5
stuck_after = 9
"#;

/// Parses a file that has a summary and the given keys.
fn parse_keys(keys: &str) -> Result<Repair, RepairFileError> {
    Repair::parse("mine", "f", &format!("summary = \"Mine.\"\n{keys}"))
}

fn parse_error(from: &str, to: &str) -> String {
    assert!(VALID_FILE.contains(from), "the file does not contain {from:?}");
    let text = VALID_FILE.replacen(from, to, 1);
    Repair::parse("re-replicate", "repairs/re-replicate.toml", &text).unwrap_err().to_string()
}

#[test]
fn name_must_start_with_letter() {
    let error = Repair::parse("2nd-copy", "f", VALID_FILE).unwrap_err().to_string();
    assert!(error.contains("must start with a letter"), "{error}");
}

#[test]
fn parses_every_key() {
    let repair = Repair::parse("re-replicate", "f", VALID_FILE).unwrap();
    assert_eq!(repair.step, Step::Replicate);
    assert_eq!(repair.throttle.in_flight, 400);
    assert_eq!(repair.throttle.bytes_per_second, 100 << 20);
    assert_eq!(
        repair.deadline,
        ProgressDeadline { base: Duration::from_mins(3), per_gib: Duration::from_mins(4) }
    );
    assert_eq!(repair.retry.max, Duration::from_hours(1));
    assert_eq!(repair.retry.lock_after, 5);
    assert_eq!(repair.retry.stuck_after, 9);
}

#[test]
fn omitted_keys_have_the_documented_defaults() {
    let page = include_str!("../../../../docs/reference/repair-files.md");
    let documented: Vec<String> = page
        .lines()
        .map(|line| line.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect::<Vec<_>>())
        .filter(|cells| cells.len() == 6)
        .filter(|cells| {
            ["throttle.", "deadline.", "retry."].iter().any(|table| cells[1].starts_with(table))
        })
        .map(|cells| format!("{} = {}", cells[1], cells[3]))
        .collect();
    assert_eq!(documented.len(), 12, "{documented:?}");
    let explicit = parse_keys(&format!("step = \"move\"\n{}", documented.join("\n"))).unwrap();
    let minimal = parse_keys("step = \"move\"").unwrap();
    assert_eq!(minimal.subject, Some(SubjectKind::Replica));
    assert_eq!(Repair { text: minimal.text.clone(), ..explicit }, minimal);
}

#[test]
fn spread_is_only_for_replicate() {
    assert!(!parse_keys("step = \"replicate\"").unwrap().spread);
    assert!(parse_keys("step = \"replicate\"\nspread = true").unwrap().spread);
    assert_eq!(
        parse_keys("step = \"move\"\nspread = true").unwrap_err().to_string(),
        "f:3: spread: applies only to step replicate, not to move"
    );
}

#[test]
fn partial_table_keeps_other_defaults() {
    let repair = parse_keys("step = \"verify\"\n[throttle]\nper_rack = 7\n[deadline]").unwrap();
    assert_eq!(repair.throttle, Throttle { per_rack: 7, ..Throttle::default() });
    assert_eq!(repair.deadline, ProgressDeadline::default());
}

#[test]
fn byte_limit_admits_four_large_attempts_or_many_small_ones() {
    let parse = |size: &str| {
        parse_keys(&format!("step = \"move\"\nthrottle.bytes_per_fileserver = \"{size}\""))
    };
    let throttle = parse("32MiB").unwrap().throttle;
    let slots = |bytes| {
        [LimitScope::Fileserver, LimitScope::Rack, LimitScope::Fleet]
            .map(|scope| throttle.byte_slots(scope, bytes))
    };
    assert_eq!(slots(ByteSize::gib(9)), [Some(4), Some(40), Some(400)]);
    assert_eq!(slots(ByteSize::mib(1))[0], Some(25));
    assert_eq!(slots(ByteSize::ZERO), [None; 3]);
    let unlimited = parse("0").unwrap().throttle;
    assert_eq!(unlimited.byte_slots(LimitScope::Fileserver, ByteSize::gib(9)), None);
    assert!(parse("1B").unwrap_err().message.starts_with("bytes_per_fileserver: \"1B\""));
}

#[test]
fn program_needs_subject_and_is_stuck_before_it_blocks_pushes() {
    let error = parse_keys("program = \"tell\"").unwrap_err();
    assert!(error.message.starts_with("missing subject"), "{error}");
    let retry = parse_keys("program = \"tell\"\nsubject = \"repository\"").unwrap().retry;
    assert!(retry.lock_after > retry.stuck_after);
}

#[test]
fn omitted_backoff_bound_gives_way() {
    let bounds = |key: &str| {
        let retry = parse_keys(&format!("step = \"verify\"\nretry.{key}")).unwrap().retry;
        [retry.first, retry.max].map(|bound| bound.as_millis())
    };
    assert_eq!(bounds("first = \"2h\""), [7_200_000, 7_200_000]);
    assert_eq!(bounds("max = \"5s\""), [5_000, 5_000]);
    assert_eq!(bounds("max = \"5m\""), [30_000, 300_000]);
}

#[test]
fn errors_name_line_key_and_allowed_values() {
    let errors = [
        parse_error("in_flight         = 400", "in_flight = 0"),
        parse_error("in_flight         = 400", "in_flight = 100001"),
        parse_error("in_flight         = 400", "in_flight = \"400\""),
        parse_error("in_flight         = 400", "in_fligth = 400"),
        parse_error("\"replicate\"", "\"replicat\""),
        parse_error("\"repository\"", "\"replica\""),
        parse_error("\"100MiB\"", "\"100mb\""),
        parse_error("\"100MiB\"", "\"1B\""),
        parse_error("first       = \"30s\"", "first = \"2d\""),
        parse_error("first       = \"30s\"", "first = \"30\""),
        parse_error("max         = \"1h\"", "max = \"10s\""),
        parse_error("[retry]", "[retry"),
    ];
    let steps: Vec<_> = Step::ALL.iter().map(|step| step.as_str()).collect();
    insta::assert_snapshot!(errors.join("\n").replace(&steps.join(", "), "STEPS"), @r#"
    repairs/re-replicate.toml:8: in_flight: 0 must be between 1 and 100000
    repairs/re-replicate.toml:8: in_flight: 100001 must be between 1 and 100000
    repairs/re-replicate.toml:8: in_flight: invalid type: string "400", expected i64
    repairs/re-replicate.toml:8: unknown field `in_fligth`, expected one of `in_flight`, `per_fileserver`, `per_rack`, `starts_per_minute`, `bytes_per_second`, `bytes_per_fileserver`; did you mean in_flight?
    repairs/re-replicate.toml:5: step: step "replicat" is not one of: STEPS; did you mean replicate?
    repairs/re-replicate.toml:4: subject: step replicate applies to a repository, not to a replica
    repairs/re-replicate.toml:12: bytes_per_second: "100mb" is not a size such as 0, 512MiB, 10GiB
    repairs/re-replicate.toml:12: bytes_per_second: "1B" is neither "0" (unlimited) nor within 64KiB to 1TiB
    repairs/re-replicate.toml:19: first: "2d" must be between 1s and 1d
    repairs/re-replicate.toml:19: first: "30" is not a duration such as 500ms, 20s, 30m, 2h, 7d
    repairs/re-replicate.toml:20: max: "10s" is less than first, "30s"
    repairs/re-replicate.toml:18: unclosed table, expected `]`
    "#);
}

#[test]
fn program_accepts_any_subject_and_excludes_step() {
    for subject in ["repository", "replica", "fileserver", "key"] {
        let text = VALID_FILE.replacen("\"repository\"", &format!("{subject:?}"), 1).replacen(
            "step    = \"replicate\"",
            "program = \"tell\"",
            1,
        );
        let repair = Repair::parse("tell", "f", &text).unwrap();
        assert_eq!(repair.step, Step::Exec);
        assert_eq!(repair.program.as_deref(), Some("tell"));
        assert_eq!(repair.subject.unwrap().as_str(), subject);
    }
    let step = "step    = \"replicate\"";
    let errors = [
        parse_error(step, "exec = [\"/bin/tell\", \"-v\"]"),
        parse_error(step, "program = \"/bin/tell\""),
        parse_error(step, "program = \"tell\"\nstep = \"verify\""),
        parse_error(step, "step = \"exec\""),
        parse_error(step, ""),
    ];
    insta::assert_snapshot!(errors.join("\n"), @r#"
    repairs/re-replicate.toml:5: exec: replace it with program = "NAME", and add [programs.NAME] with command = ["/bin/tell", "-v"] to the workers' configuration
    repairs/re-replicate.toml:5: program: "/bin/tell" is not the NAME of a [programs.NAME] in a worker's configuration
    repairs/re-replicate.toml:5: program: set either step or program, not both
    repairs/re-replicate.toml:5: step: to run a program, replace step with program = "NAME"
    repairs/re-replicate.toml:1: missing action: set step = "…" or program = "NAME"
    "#);
}

#[test]
fn rejects_invalid_repair_names() {
    for name in ["fleet", "", "Re", "1st", "a_b", "a b", "../x", "-a"] {
        assert!(Repair::parse(name, "f", VALID_FILE).is_err(), "{name:?} must be rejected");
    }
}

#[test]
fn deadline_grows_with_size() {
    let base = Duration::from_secs(1);
    let deadline = ProgressDeadline { base, per_gib: Duration::from_mins(1) };
    assert_eq!(deadline.for_bytes(ByteSize::ZERO), base);
    assert_eq!(deadline.for_bytes(ByteSize::gib(1)), Duration::from_secs(61));
    assert_eq!(deadline.for_bytes(ByteSize::from_i64(-5)), base);
    assert!(deadline.for_bytes(ByteSize::new(u64::MAX)) > base);
}

proptest! {
    #[test]
    fn backoff_stays_within_bounds(attempt in -3..80_i32, random: u64) {
        let retry = RetryPolicy::default();
        let ceiling = retry.ceiling(attempt);
        prop_assert!(Rng::new(random).up_to(ceiling) <= ceiling);
        prop_assert!((retry.first..=retry.max).contains(&ceiling));
    }

    #[test]
    fn every_parse_error_has_a_location(
        text in "\\PC{0,200}|(summary|step|\\[retry\\]|=|\"|\n| ){0,40}",
    ) {
        if let Err(error) = Repair::parse("a", "f", &text) {
            prop_assert!(error.line >= 1 && !error.message.is_empty());
        }
    }
}
