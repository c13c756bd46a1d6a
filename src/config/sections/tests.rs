use super::super::keys::KEYS;
use super::*;
use trued_model::attempt::Step;
use std::path::Path;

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

#[test]
fn reference_file_lists_every_key_with_its_default() {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join("config/trued.toml");
    let layers = ConfigLayers::load(Path::new(MISSING_FILE), Some(&path), std::iter::empty()).unwrap();
    for key in KEYS {
        assert!(!layers.is_default(key.name), "config/trued.toml lacks {}", key.name);
        assert_eq!(layers.text(key.name), key.default, "{}", key.name);
    }
}

#[test]
fn defaults_are_valid() {
    Config::from_layers(&ConfigLayers::default()).unwrap();
    for key in KEYS {
        key.kind.check(key.default).unwrap();
        assert!(key.description.ends_with('.'), "the description of {} must end with a full stop", key.name);
    }
}

#[test]
fn concurrency_description_names_deferrable_steps() {
    let reason = KEYS.iter().find(|key| key.name == "worker.concurrency").unwrap().description;
    for step in Step::ALL {
        let (is_mentioned, error) = (reason.contains(&format!("{step}s")), format!("{step}: {reason}"));
        assert_eq!(is_mentioned, step.is_background(), "{error}");
    }
}

#[test]
fn unknown_key_error_has_location_and_suggestion() {
    let error = load_error("[fleet]\ngrace = \"20s\"\n\n[goals]\nschedul = \"x\"\n");
    insta::assert_snapshot!(error, @"trued.toml:5: unknown key goals.schedul; did you mean goals.schedule?");
    let error = load_error("[nonsense]\nx = 1\n");
    insta::assert_snapshot!(error, @"trued.toml:2: unknown key nonsense.x; sections are: database, http, goals, repairs, fleet, observe, dispatch, worker, queue, pressure, audit, retention, push, router, agent, telemetry");
}

#[test]
fn invalid_value_error_describes_expected_format() {
    let error = load_error("[fleet]\ngrace = 20\n");
    insta::assert_snapshot!(error, @r#"trued.toml:2: fleet.grace: "20" is not a duration such as 500ms, 20s, 30m, 2h, 7d"#);
    let error = load_error("[fleet\n");
    assert!(error.starts_with("trued.toml:1: "), "{error}");
}

#[test]
fn flags_override_environment_which_overrides_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trued.toml");
    std::fs::write(&path, "[fleet]\ngrace = \"1m\"\n[observe]\nperiod = \"7s\"\n").unwrap();
    let environment = [("TRUED_FLEET__GRACE".to_owned(), "2m".to_owned()), ("HOME".into(), "/".into())];
    let mut layers = ConfigLayers::load(Path::new(MISSING_FILE), Some(&path), environment.into_iter()).unwrap();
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
    let layers = ConfigLayers::load(Path::new(MISSING_FILE), None, environment.into_iter()).unwrap();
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
        load(&format!("[database]\nurl = \"postgres://me@h/db\"\npassword_file = \"{path}\"\n")).unwrap();
    assert_eq!(Config::from_layers(&layers).unwrap().database_url, "postgres://me:se%2Fcret@h/db");
    assert!(layers.display_values().iter().all(|(_, value, _)| !value.contains("cret")));
    std::fs::write(directory.path().join("password"), "\n").unwrap();
    let layers =
        load(&format!("[database]\nurl = \"postgres://me:own@h/db\"\npassword_file = \"{path}\"\n")).unwrap();
    assert_eq!(Config::from_layers(&layers).unwrap().database_url, "postgres://me:own@h/db");
    let layers = load("[database]\npassword_file = \"/nowhere/at/all\"\n").unwrap();
    assert!(matches!(Config::from_layers(&layers), Err(ConfigError::Unreadable { .. })));
}

#[test]
fn numeric_weekdays_are_converted_with_warning() {
    let text = "[goals]\nschedule = \"0 0 3 * * 2-6\"\n[goal.x]\nschedule = \"0 0 3 * * 1\"\n";
    let mut layers = load(text).unwrap();
    let goals = Config::from_layers(&layers).unwrap().goals;
    assert_eq!(goals.schedule.source(), "0 0 3 * * MON-FRI");
    assert_eq!(goals.overrides[0].value, "0 0 3 * * SUN");
    let warnings = layers.weekday_warnings().join("\n");
    assert!(
        warnings.contains("trued.toml:2: goals.schedule: ") && warnings.contains(":4: goal.x.schedule: "),
        "{warnings}"
    );
    assert!(layers.set_flag("--schedule", "goals.schedule", "0 0 3 * * 1").is_err(), "a flag value must be rejected");
}

#[test]
fn reads_goal_overrides() {
    let text = "[goal.replicas-match]\nmode = \"observe\"\nbrake = 50\nparam.age = \"3d\"\n[goal.x]\nschedule = \"0 0 3 * * *\"\n";
    let settings = Config::from_layers(&load(text).unwrap()).unwrap().goals.overrides;
    let actual: Vec<_> =
        settings.iter().map(|setting| format!("{} {}={}", setting.goal, setting.name, setting.value)).collect();
    let expected = [
        "replicas-match brake=50",
        "replicas-match mode=observe",
        "replicas-match param.age=3d",
        "x schedule=0 0 3 * * *",
    ];
    assert_eq!(actual, expected);
    assert!(settings[2].origin.ends_with("trued.toml:4"), "{}", settings[2].origin);
    let error = load_error("[goal.x]\nmod = \"observe\"\n");
    insta::assert_snapshot!(error, @"trued.toml:2: unknown key goal.x.mod; valid keys: mode, schedule, brake, param.NAME");
    assert!(load_error("[goal.x]\nschedule = \"* * * * *\"\n").contains("seconds come first"));
    assert!(load_error("[goal.x]\nmode = \"sleep\"\n").starts_with("trued.toml:2: goal.x.mode: "));
    assert!(load_error("[goal]\nx = 1\n").contains("a table such as"));
}

#[test]
fn rejects_unknown_environment_key() {
    let environment = [("TRUED_FLEET__GRAZE".to_owned(), "2m".to_owned())];
    let error = ConfigLayers::load(Path::new(MISSING_FILE), None, environment.into_iter()).unwrap_err();
    insta::assert_snapshot!(error, @"environment TRUED_FLEET__GRAZE: unknown key fleet.graze; did you mean fleet.grace?");
}
