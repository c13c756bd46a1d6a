use super::*;
use proptest::prelude::*;

const VALID_FILE: &str = include_str!("../../../repairs/re-replicate.toml");

fn parse_error(from: &str, to: &str) -> String {
    assert!(VALID_FILE.contains(from), "the shipped file no longer contains {from:?}");
    let text = VALID_FILE.replacen(from, to, 1);
    Repair::parse("re-replicate", "repairs/re-replicate.toml", &text).unwrap_err().to_string()
}

#[test]
fn parses_shipped_file() {
    let repair = Repair::parse("re-replicate", "f", VALID_FILE).unwrap();
    assert_eq!(repair.step, Step::Replicate);
    assert_eq!(repair.throttle.in_flight, 400);
    assert_eq!(repair.throttle.bytes_per_second, 100 << 20);
    assert_eq!(repair.deadline, ProgressDeadline { base_ms: 120_000, per_gib_ms: 120_000 });
    assert_eq!(repair.retry.max_ms, 3_600_000);
}

#[test]
fn errors_name_line_key_and_allowed_values() {
    let errors = [
        parse_error("in_flight         = 400", "in_flight = 0"),
        parse_error("in_flight         = 400", "in_flight = 100001"),
        parse_error("in_flight         = 400", "in_flight = \"400\""),
        parse_error("in_flight         = 400", "in_fligth = 400"),
        parse_error("per_rack          = 40", ""),
        parse_error("\"replicate\"", "\"replicat\""),
        parse_error("\"repository\"", "\"replica\""),
        parse_error("\"100MiB\"", "\"100mb\""),
        parse_error("\"100MiB\"", "\"1B\""),
        parse_error("first       = \"30s\"", "first = \"2d\""),
        parse_error("first       = \"30s\"", "first = \"30\""),
        parse_error("max         = \"1h\"", "max = \"10s\""),
        parse_error("[retry]", "[retry"),
    ];
    insta::assert_snapshot!(errors.join("\n"), @r#"
    repairs/re-replicate.toml:8: in_flight: 0 must be between 1 and 100000
    repairs/re-replicate.toml:8: in_flight: 100001 must be between 1 and 100000
    repairs/re-replicate.toml:8: in_flight: invalid type: string "400", expected i64
    repairs/re-replicate.toml:8: unknown field `in_fligth`, expected one of `in_flight`, `per_fileserver`, `per_rack`, `starts_per_minute`, `bytes_per_second`; did you mean in_flight?
    repairs/re-replicate.toml:7: missing field `per_rack`
    repairs/re-replicate.toml:5: step: step "replicat" is not one of: resync, replicate, move, verify, scrub, repack, resume, remove, purge, settle, exec; did you mean replicate?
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
fn exec_accepts_any_subject_and_excludes_step() {
    for subject in ["repository", "replica", "fileserver", "key"] {
        let text = VALID_FILE.replacen("\"repository\"", &format!("{subject:?}"), 1).replacen(
            "step    = \"replicate\"",
            "exec = [\"/usr/local/bin/tell\", \"--team\", \"storage\"]",
            1,
        );
        let repair = Repair::parse("tell", "f", &text).unwrap();
        assert_eq!((repair.step, repair.exec[1].as_str()), (Step::Exec, "--team"));
        assert_eq!(repair.subject.as_str(), subject);
    }
    let step = "step    = \"replicate\"";
    let errors = [
        parse_error(step, "exec = []"),
        parse_error(step, "exec = [\"tell\"]"),
        parse_error(step, "exec = [\"/usr/../bin/tell\"]"),
        parse_error(step, "exec = \"/bin/sh -c true\""),
        parse_error(step, "exec = [\"/bin/sh\"]\nstep = \"verify\""),
        parse_error(step, "step = \"exec\""),
        parse_error(step, ""),
    ];
    insta::assert_snapshot!(errors.join("\n"), @r#"
    repairs/re-replicate.toml:5: exec: the list is empty; start it with the program's path
    repairs/re-replicate.toml:5: exec: "tell" is not the absolute path of a program
    repairs/re-replicate.toml:5: exec: "/usr/../bin/tell" is not the absolute path of a program
    repairs/re-replicate.toml:5: exec: invalid type: string "/bin/sh -c true", expected a sequence
    repairs/re-replicate.toml:5: exec: set either step or exec, not both
    repairs/re-replicate.toml:5: step: to run a program, replace step with exec = ["/path/to/program", …]
    repairs/re-replicate.toml:1: missing action: set step = "…" or exec = ["/path/to/program"]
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
    let deadline = ProgressDeadline { base_ms: 1_000, per_gib_ms: 60_000 };
    assert_eq!(deadline.for_bytes(0), 1_000);
    assert_eq!(deadline.for_bytes(1 << 30), 61_000);
    assert_eq!(deadline.for_bytes(-5), 1_000);
    assert!(deadline.for_bytes(i64::MAX) > 0);
}

proptest! {
    #[test]
    fn backoff_stays_within_bounds(n in -3..80_i32, random: u64) {
        let retry = RetryPolicy { first_ms: 30_000, max_ms: 3_600_000, lock_after: 5, stuck_after: 12 };
        prop_assert!((0..=retry.ceiling(n)).contains(&retry.backoff(n, random)));
        prop_assert!(retry.ceiling(n) <= retry.max_ms);
        prop_assert!(retry.ceiling(n) >= retry.first_ms);
    }

    #[test]
    fn every_parse_error_has_a_location(text in "\\PC{0,200}|(summary|step|\\[retry\\]|=|\"|\n| ){0,40}") {
        if let Err(error) = Repair::parse("a", "f", &text) {
            prop_assert!(error.line >= 1 && !error.message.is_empty());
        }
    }
}
