use super::*;
use crate::keys::{DEFAULTS, REFERENCE, SECRET_KEYS};
use std::path::Path;
use trued_model::attempt::Step;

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

/// Returns the comment above a key in the reference configuration.
fn description(name: &str) -> String {
    let (section, key) = name.split_once('.').unwrap();
    let (_, section) = REFERENCE.split_once(&format!("\n[{section}]")).unwrap();
    let (above, _) = section.split_once(&format!("\n{key} = ")).unwrap();
    above.rsplit("\n\n").next().unwrap().replace("\n# ", " ").replace("# ", "").trim().to_owned()
}

#[test]
fn reference_file_lists_every_key_with_its_default() {
    let layers = load(REFERENCE).unwrap();
    // Fails for a field without a key, and for a key without a field.
    Config::from_layers(&layers).unwrap();
    for (name, default) in DEFAULTS.iter() {
        assert!(!layers.is_default(name), "config/trued.toml lacks {name}");
        assert_eq!(&layers.text(name), default, "{name}");
    }
}

#[test]
fn defaults_are_valid() {
    Config::from_layers(&ConfigLayers::default()).unwrap();
    for (name, _) in DEFAULTS.iter() {
        assert!(description(name).ends_with('.'), "{name} needs a description with a full stop");
    }
}

#[test]
fn secret_keys_are_masked() {
    for key in SECRET_KEYS {
        let scheme = if key == "redis.url" { "redis" } else { "postgres" };
        let mut layers = ConfigLayers::default();
        layers.set_flag("--url", key, &format!("{scheme}://me:s3cret@host")).unwrap();
        assert!(layers.display_values().iter().all(|(_, value, _)| !value.contains("s3cret")));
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
fn concurrency_description_names_deferrable_steps() {
    let reason = description("worker.concurrency");
    for step in Step::ALL {
        let (is_mentioned, error) =
            (reason.contains(&format!("`{step}`")), format!("{step}: {reason}"));
        assert_eq!(is_mentioned, step.is_background(), "{error}");
    }
}

#[test]
fn unknown_key_error_has_location_and_valid_names() {
    let error = load_error("[fleet]\ngrace = \"20s\"\n\n[goals]\nschedul = \"x\"\n");
    insta::assert_snapshot!(error, @"trued.toml:5: unknown key goals.schedul; valid keys: goals.directory, goals.schedule, goals.poll_interval, goals.concurrency");
    let error = load_error("[nonsense]\nx = 1\n");
    insta::assert_snapshot!(error, @"trued.toml:2: unknown key nonsense.x; valid sections: database, http, join, goals, repairs, fleet, heartbeat, dispatch, worker, queue, redis, backpressure, background_scan, retention, push, router, ssh, route_cache, agent, fetch_cache, admission, operation_log, backup, lfs, telemetry, outbound");
}

#[test]
fn invalid_value_error_describes_expected_format() {
    let error = load_error("[fleet]\ngrace = 20\n");
    insta::assert_snapshot!(error, @r#"trued.toml:2: fleet.grace: "20" is not a duration such as 500ms, 20s, 30m, 2h, 7d"#);
    let error = load_error("[worker]\nexec = 1.5\n");
    insta::assert_snapshot!(error, @"trued.toml:2: worker.exec: expected true or false");
    let error = load_error("[admission]\nmode = \"on\"\n");
    insta::assert_snapshot!(error, @r#"trued.toml:2: admission.mode: mode "on" is not one of: enforce, observe, off"#);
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
    assert_eq!(layers.text("fleet.grace"), "2m");
    layers.set_flag("--grace", "fleet.grace", "20s").unwrap();
    let config = Config::from_layers(&layers).unwrap();
    assert_eq!((config.fleet.grace, config.heartbeat.interval), (20_000, Duration::from_secs(7)));
}

#[test]
fn reads_databases_from_sections_and_environment() {
    let layers = load("[databases.forge]\nurl = \"sqlite:/srv/forge.db\"\n").unwrap();
    let config = Config::from_layers(&layers).unwrap();
    assert_eq!(config.databases["forge"], "sqlite:/srv/forge.db");
    let environment = [("TRUED_DATABASES__FORGE__URL".to_owned(), "postgres://h/forge".to_owned())];
    let layers =
        ConfigLayers::load(Path::new(MISSING_FILE), None, environment.into_iter()).unwrap();
    assert_eq!(
        layers.databases().next().map(|(name, url, _)| (name, url)),
        Some(("forge", "postgres://h/forge"))
    );
    let error = load_error("[databases.forge]\nurl = \"mysql://x\"\n");
    insta::assert_snapshot!(error, @r#"trued.toml:2: databases.forge.url: "mysql://x" is neither sqlite:PATH nor postgres://…"#);
    let error = load_error("[databases.fleet]\nurl = \"sqlite:x\"\n");
    assert!(error.contains("must not be \"fleet\""), "{error}");
    let error = load_error("[databases]\nurl = \"sqlite:x\"\n");
    assert!(error.contains("[databases.NAME]"), "{error}");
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
    assert_eq!(Config::from_layers(&layers).unwrap().database_url, "postgres://me:se%2Fcret@h/db");
    assert!(layers.display_values().iter().all(|(_, value, _)| !value.contains("cret")));
    std::fs::write(directory.path().join("password"), "\n").unwrap();
    let layers = load(&format!(
        "[database]\nurl = \"postgres://me:own@h/db\"\npassword_file = \"{path}\"\n"
    ))
    .unwrap();
    assert_eq!(Config::from_layers(&layers).unwrap().database_url, "postgres://me:own@h/db");
    let layers = load("[database]\npassword_file = \"/nowhere/at/all\"\n").unwrap();
    assert!(matches!(Config::from_layers(&layers), Err(ConfigError::Unreadable { .. })));
}

#[test]
fn rejects_numeric_weekdays() {
    for section in ["goals", "goal.x"] {
        let error = load_error(&format!("[{section}]\nschedule = \"0 0 3 * * 2-6\"\n"));
        assert!(
            error.contains("trued.toml:2") && error.contains("weekdays must be names"),
            "{error}"
        );
    }
}

#[test]
fn reads_goal_overrides() {
    let text = "[goal.replicas-match]\nmode = \"observe\"\nbreaker = 50\nparam.age = \"3d\"\n[goal.x]\n\
         schedule = \"0 0 3 * * *\"\n";
    let settings = Config::from_layers(&load(text).unwrap()).unwrap().goals.overrides;
    let actual: Vec<_> = settings
        .iter()
        .map(|setting| format!("{} {}={}", setting.goal, setting.name, setting.value))
        .collect();
    let expected = [
        "replicas-match breaker=50",
        "replicas-match mode=observe",
        "replicas-match param.age=3d",
        "x schedule=0 0 3 * * *",
    ];
    assert_eq!(actual, expected);
    assert!(settings[2].origin.ends_with("trued.toml:4"), "{}", settings[2].origin);
    let error = load_error("[goal.x]\nmod = \"observe\"\n");
    insta::assert_snapshot!(error, @"trued.toml:2: unknown key goal.x.mod; valid keys: mode, schedule, breaker, param.NAME");
    assert!(load_error("[goal.x]\nschedule = \"* * * * *\"\n").contains("seconds come first"));
    assert!(load_error("[goal.x]\nmode = \"sleep\"\n").starts_with("trued.toml:2: goal.x.mode: "));
    assert!(load_error("[goal]\nx = 1\n").contains("a table such as"));
}

#[test]
fn rejects_unknown_environment_key() {
    let environment = [("TRUED_FLEET__GRAZE".to_owned(), "2m".to_owned())];
    let error =
        ConfigLayers::load(Path::new(MISSING_FILE), None, environment.into_iter()).unwrap_err();
    insta::assert_snapshot!(error, @"environment TRUED_FLEET__GRAZE: unknown key fleet.graze; valid keys: fleet.grace, fleet.rack_grace, fleet.max_utilization");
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
