//! Tests of loading, precedence and error messages.

mod reference;

use std::path::Path;
use std::time::Duration;

use crate::keys::KEYS;
use crate::{Config, ConfigError, ConfigLayers};

const MISSING_FILE: &str = "/nonexistent/trued.toml";

fn load(text: &str) -> Result<ConfigLayers, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trued.toml");
    std::fs::write(&path, text).unwrap();
    ConfigLayers::load(Path::new(MISSING_FILE), Some(&path), std::iter::empty())
}

fn load_error(text: &str) -> String {
    let load_error = load(text).unwrap_err().to_string();
    let at = load_error.find("trued.toml").unwrap();
    load_error[at..].to_owned()
}

fn displayed(layers: &ConfigLayers) -> String {
    format!("{:?}", layers.display_values())
}

#[test]
fn every_default_is_an_allowed_value() {
    let text: Vec<_> = KEYS.iter().map(|(name, key)| format!("{name} = {}", key.value)).collect();
    let layers = load(&text.join("\n")).unwrap();
    assert_eq!(layers.explicit_values().count(), KEYS.len());
    let mut parsed = Config::from_layers(&layers).unwrap();
    for (name, key) in KEYS.iter() {
        assert_eq!(parsed.field(name).unwrap().key.value, key.value, "{name}");
    }
}

#[test]
fn sample_is_valid_with_and_without_its_examples() {
    let sample = include_str!("../../../config/trued.toml");
    assert_eq!(load(sample).unwrap().explicit_values().count(), 0);
    let is_example = |line: &&str| line.starts_with('[') || line.contains(" = ");
    let lines =
        sample.lines().map(|line| line.strip_prefix("# ").filter(is_example).unwrap_or(line));
    let layers = load(&lines.collect::<Vec<_>>().join("\n")).unwrap();
    assert!(!layers.is_default("database.url"));
}

#[test]
fn secret_keys_are_masked() {
    for (key, scheme) in [
        ("database.url", "postgres"),
        ("database.goals_url", "postgres"),
        ("redis.url", "redis"),
        ("router.authorizer", "https"),
        ("push.pre_receive_hook", "https"),
        ("telemetry.otlp", "https"),
    ] {
        let mut layers = ConfigLayers::default();
        layers.set_flag("--url", key, &format!("{scheme}://me:s3cret@host")).unwrap();
        assert!(!displayed(&layers).contains("s3cret"), "{key}");
    }
}

#[test]
fn ref_patterns_that_match_nothing_are_rejected() {
    for text in ["[router]\nhide_refs = ['main']\n", "[router]\nhide_refs = ['!pull']\n"] {
        let error = load_error(text);
        assert!(error.contains("matches no ref"), "{error}");
    }
    load("[router]\nhide_refs = ['refs', '!^refs/heads', 'HEAD']\n").unwrap();
}

#[test]
fn protected_refs_point_to_branch_rules() {
    let error = load_error("[push]\nprotected = ['refs/heads/main']\n");
    assert!(error.contains("trued branch-rule"), "{error}");
    let variable = ("TRUED_PUSH__PROTECTED".to_owned(), "refs/heads/main".to_owned());
    let layers = ConfigLayers::load(Path::new(MISSING_FILE), None, std::iter::once(variable));
    assert!(layers.unwrap_err().to_string().contains("trued branch-rule"));
}

#[test]
fn timeouts_intervals_and_leases_must_be_positive() {
    for key in ["heartbeat.timeout", "dispatch.interval", "router.deadline", "worker.lease"] {
        let error = load_error(&format!("{key} = '0s'\n"));
        assert!(error.contains("is not a positive duration"), "{error}");
    }
}

#[test]
fn refuses_hidden_refs_that_would_hide_nothing() {
    for (text, reason) in [
        ("refs/pull,refs/x", "is not one ref pattern"),
        ("refs/pull, refs/x", "is not one ref pattern"),
        ("refs/pull;!refs/pull/1", "is not one ref pattern"),
        ("refs/pull:refs/x", "matches no ref"),
        ("refs/pull/*", "matches no ref"),
        ("refs//pull", "matches no ref"),
        ("^!refs/pull", "matches no ref"),
        ("*", "matches no ref"),
    ] {
        let variable = ("TRUED_ROUTER__HIDE_REFS".to_owned(), text.to_owned());
        let layers = ConfigLayers::load(Path::new(MISSING_FILE), None, std::iter::once(variable));
        let error = layers.unwrap_err().to_string();
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn lists_are_arrays_in_files_and_words_elsewhere() {
    let expected = ["refs/heads/a,b", "refs/tags"];
    let layers = load("[router]\nhide_refs = ['refs/heads/a,b', 'refs/tags']\n").unwrap();
    assert_eq!(layers.parsed().router.hide_refs.patterns(), expected);
    let variable = ("TRUED_ROUTER__HIDE_REFS".to_owned(), expected.join(" "));
    let layers = ConfigLayers::load(Path::new(MISSING_FILE), None, std::iter::once(variable));
    assert_eq!(layers.unwrap().parsed().router.hide_refs.patterns(), expected);
    let error = load_error("[router]\nhide_refs = 'refs/a refs/b'\n");
    assert_eq!(
        error,
        "trued.toml:2: router.hide_refs: expected an array: write [\"refs/a\", \"refs/b\"]"
    );
    let error = load_error("[router]\nhide_refs = ['refs/a refs/b']\n");
    assert!(error.contains("is not one ref pattern"), "{error}");
    let error = load_error("[router]\nrack = ['a']\n");
    insta::assert_snapshot!(error, @"trued.toml:2: router.rack: expected a string");
}

#[test]
fn values_outside_their_range_are_rejected() {
    for (line, expected) in [
        ("worker.concurrency = 257", "\"257\" is not a whole number from 1 to 256"),
        ("push.lease = '11m'", "\"11m\" is longer than 10 minutes"),
        ("router.client_memory = '1MiB'", "\"1MiB\" is below 64MiB"),
        ("telemetry.otlp = 'traces.example:4318'", "is not a URL"),
    ] {
        let error = load_error(line);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn unusable_ca_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("ca.pem");
    let layers = load(&format!("[outbound]\nca_file = \"{}\"\n", path.display())).unwrap();
    let error = || Config::from_layers(&layers).unwrap_err().to_string();
    assert!(error().contains("trued.toml:2: outbound.ca_file: cannot read /"), "{}", error());
    std::fs::write(&path, "").unwrap();
    assert!(error().ends_with("ca.pem contains no PEM-encoded certificate"), "{}", error());
    std::fs::write(&path, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
        .unwrap();
    assert!(error().contains("ca.pem contains an invalid certificate"), "{}", error());
}

#[test]
fn unknown_key_error_has_location_and_valid_names() {
    let error = load_error("[fleet]\ngrace = \"20s\"\n\n[goals]\nschedul = \"x\"\n");
    assert_eq!(
        error,
        "trued.toml:5: unknown key goals.schedul; valid keys: goals.schedule, \
         goals.poll_interval"
    );
    let error = load_error("[nonsense]\nx = 1\n");
    assert_eq!(
        error,
        "trued.toml:2: unknown key nonsense.x; valid sections: database, http, join, goals, \
         fleet, heartbeat, dispatch, worker, queue, redis, backpressure, \
         background_scan, retention, push, router, ssh, jwt, route_cache, agent, fetch_cache, \
         admission, operation_log, backup, recovery, lfs, telemetry, outbound"
    );
}

#[test]
fn invalid_value_error_describes_expected_format() {
    let error = load_error("[fleet]\ngrace = 20\n");
    assert_eq!(
        error,
        "trued.toml:2: fleet.grace: \"20\" is not a duration such as 500ms, 20s, 30m, 2h, 7d"
    );
    let error = load_error("[redis]\nrouting_map = 1.5\n");
    insta::assert_snapshot!(error, @"trued.toml:2: redis.routing_map: expected true or false");
    let error = load_error("[admission]\nmode = \"on\"\n");
    assert_eq!(
        error,
        "trued.toml:2: admission.mode: mode \"on\" is not one of: enforce, observe, off"
    );
    let error = load_error("[fleet\n");
    assert!(error.starts_with("trued.toml:1: "), "{error}");
}

#[test]
fn flags_override_environment_which_overrides_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trued.toml");
    std::fs::write(&path, "[fleet]\ngrace = \"1m\"\n[heartbeat]\ninterval = \"7s\"\n").unwrap();
    let environment =
        [("TRUED_FLEET__GRACE".to_owned(), "2m".to_owned()), ("HOME".into(), "/".into())];
    let mut layers =
        ConfigLayers::load(Path::new(MISSING_FILE), Some(&path), environment.into_iter()).unwrap();
    assert_eq!(layers.parsed().fleet.grace, Duration::from_mins(2));
    layers.set_flag("--grace", "fleet.grace", "20s").unwrap();
    let config = Config::from_layers(&layers).unwrap();
    assert_eq!(config.fleet.grace, Duration::from_secs(20));
    assert_eq!(config.heartbeat.interval, Duration::from_secs(7));
}

#[test]
fn password_file_is_applied_and_masked() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("password");
    std::fs::write(&path, "se/cret\n").unwrap();
    let path = path.display();
    let layers =
        load(&format!("[database]\nurl = \"postgres://me@h/db\"\npassword_file = \"{path}\"\n"))
            .unwrap();
    assert_eq!(Config::from_layers(&layers).unwrap().database.url, "postgres://me:se%2Fcret@h/db");
    assert!(!displayed(&layers).contains("cret"));
    std::fs::write(directory.path().join("password"), "\n").unwrap();
    let layers = load(&format!(
        "[database]\nurl = \"postgres://me:own@h/db\"\npassword_file = \"{path}\"\n"
    ))
    .unwrap();
    assert_eq!(Config::from_layers(&layers).unwrap().database.url, "postgres://me:own@h/db");
    let layers = load("[database]\npassword_file = \"/nowhere/at/all\"\n").unwrap();
    assert!(matches!(Config::from_layers(&layers), Err(ConfigError::Unreadable { .. })));
}

#[test]
fn rejects_numeric_weekdays() {
    let error = load_error("[goals]\nschedule = \"0 0 3 * * 2-6\"\n");
    assert!(error.contains("trued.toml:2") && error.contains("weekdays must be names"), "{error}");
}

#[test]
fn removed_key_names_its_replacement() {
    for (text, expected) in [
        ("[goals]\ndirectory = \"/x\"\n", "trued apply"),
        ("[repairs]\ndirectory = \"/x\"\n", "trued apply"),
        ("[goal.x]\nmode = \"observe\"\n", "trued policy set"),
        ("[worker]\nexec = false\n", "[programs.NAME]"),
    ] {
        let error = load_error(text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn reads_programs_and_hides_their_arguments() {
    let layers =
        load("[programs.page]\ncommand = [\"/bin/page\", \"-k\", \"s3,cret\", \"-k\"]\n").unwrap();
    let programs = Config::from_layers(&layers).unwrap().programs;
    assert_eq!(programs["page"].command, ["/bin/page", "-k", "s3,cret", "-k"]);
    assert!(!programs["page"].harmless);
    assert!(displayed(&layers).contains("/bin/page") && !displayed(&layers).contains("cret"));
}

#[test]
fn program_needs_an_absolute_path() {
    for line in ["harmless = true", "command = []", "command = [\"page\"]"] {
        let layers = load(&format!("[programs.page]\n{line}\n")).unwrap();
        let error = Config::from_layers(&layers).unwrap_err().to_string();
        assert!(error.contains("trued.toml:2: programs.page: command must be"), "{error}");
    }
}

#[test]
fn rejects_unknown_environment_key() {
    let environment = [("TRUED_FLEET__GRAZE".to_owned(), "2m".to_owned())];
    let error =
        ConfigLayers::load(Path::new(MISSING_FILE), None, environment.into_iter()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "environment TRUED_FLEET__GRAZE: unknown key fleet.graze; valid keys: fleet.grace, \
         fleet.rack_grace, fleet.max_utilization"
    );
}

#[test]
fn unknown_variables_are_reported_unless_reserved() {
    let environment = [
        ("TRUED_URL", "http://127.0.0.1:7080"),
        ("TRUED_TOKEN", "x"),
        ("TRUED_JOIN_TOKEN", "x"),
        ("TRUED_LOG_LEVEL", "debug"),
        ("TRUED_TEST_SEED", "7"),
        ("TRUED_SERVICE_HOST", "10.0.0.7"),
        ("TRUED_PORT", "tcp://10.0.0.7:7080"),
        ("TRUED_PORT_7080_TCP_ADDR", "10.0.0.7"),
        ("HOME", "/root"),
        ("TRUED_GRACE", "20s"),
        ("TRUED_PORT", "7080"),
    ];
    let environment =
        environment.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
    let layers = ConfigLayers::load(Path::new(MISSING_FILE), None, environment).unwrap();
    let reported: Vec<_> = layers.unknown_variables().map(|(name, _)| name).collect();
    assert_eq!(reported, ["TRUED_GRACE", "TRUED_PORT"]);
}
