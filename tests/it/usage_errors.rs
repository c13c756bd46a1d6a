//! Operator mistakes must produce a clear error and the right exit code, with no partial changes.

use std::path::{Path, PathBuf};
use std::process::Output;
use trued_testkit::postgres::PostgresServer;
use trued_testkit::process::{Process, trued};
use trued_testkit::redis::Redis;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;

fn assert_fails_with(output: &Output, code: i32, fragments: &[&str]) {
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{printed}");
    for fragment in fragments {
        assert!(printed.contains(fragment), "{fragment:?} not found in: {printed}");
    }
    assert!(!printed.contains("panicked"), "{printed}");
}

/// Records a migration from a future version in the database.
fn add_future_migration(database: &Path) {
    let sql = r"
        INSERT INTO _sqlx_migrations
               (version, description, installed_on, success, checksum, execution_time)
        VALUES (9999, 'later', CURRENT_TIMESTAMP, 1, x'00', 0)";
    execute_sql(database, sql);
}

pub fn execute_sql(database: &Path, sql: &str) {
    let status = std::process::Command::new("python3")
        .args([
            "-c",
            "import sqlite3,sys; c=sqlite3.connect(sys.argv[1]); c.execute(sys.argv[2]); \
             c.commit()",
        ])
        .arg(database)
        .arg(sql)
        .status();
    assert!(status.is_ok_and(|status| status.success()));
}

#[test]
fn unknown_flags_and_keys_are_rejected() {
    assert_fails_with(
        &trued().args(["status", "--outptu", "json"]).output().expect("runs"),
        2,
        &["--outptu"],
    );
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("trued.toml");
    std::fs::write(&file, "[goals]\nscedule = \"* * * * * *\"\n").expect("written");
    let output =
        trued().arg("--config").arg(&file).args(["config", "check"]).output().expect("runs");
    assert_fails_with(&output, 2, &["trued.toml:2", "scedule", "schedule"]);
    std::fs::write(&file, "[goals]\nschedule = \"* * * * *\"\n").expect("written");
    let output =
        trued().arg("--config").arg(&file).args(["config", "check"]).output().expect("runs");
    assert_fails_with(&output, 2, &["schedule", "seconds"]);
    // Read-only commands do not use the file, but still report that it is unreadable.
    let missing = directory.path().join("missing.toml");
    let output = trued().arg("--config").arg(&missing).arg("status").output().expect("runs");
    assert_fails_with(&output, 2, &["missing.toml"]);
}

#[test]
fn data_of_a_stopped_fleet_is_not_misused() {
    let mut up = LocalFleet::quiet(&["--fileservers", "2"]);
    crate::restore::stop(&mut up);
    agent_rejects_another_fileservers_root(&up);
    agent_with_port_in_use_creates_nothing(&up);
    newer_data_directory_is_rejected(&up);
}

fn newer_data_directory_is_rejected(up: &LocalFleet) {
    let database = up.data().join("trued.db");
    assert!(database.exists());
    add_future_migration(&database);
    let output = trued()
        .args(["up", "--listen", "127.0.0.1:0", "--data"])
        .arg(up.data())
        .output()
        .expect("runs");
    assert_fails_with(&output, 2, &["newer"]);
}

#[test]
fn port_in_use_is_reported() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = occupied.local_addr().expect("read local address").to_string();
    let directory = tempfile::tempdir().expect("create directory");
    let output = trued()
        .args(["up", "--listen", &address, "--data"])
        .arg(directory.path().join("data"))
        .output()
        .expect("runs");
    assert_fails_with(&output, 2, &[&address, "in use"]);
}

fn agent_rejects_another_fileservers_root(up: &LocalFleet) {
    let output = trued()
        .args(["agent", "--listen", "127.0.0.1:0", "--credentials"])
        .arg(up.data().join("keys/fs-1.json"))
        .arg("--root")
        .arg(up.data().join("fileservers/fs-2"))
        .output()
        .expect("runs");
    assert_fails_with(&output, 2, &["fs-2", "fs-1"]);
}

#[test]
fn unreachable_api_is_reported() {
    let directory = tempfile::tempdir().expect("create directory");
    let output = trued().args(["--url", "http://127.0.0.1:9", "status"]).output().expect("runs");
    assert_fails_with(&output, 5, &["127.0.0.1:9"]);
    let output = trued().arg("--data").arg(directory.path()).arg("status").output().expect("runs");
    assert_fails_with(&output, 5, &[]);
}

#[test]
fn import_prints_partial_json_when_api_is_unreachable() {
    let directory = tempfile::tempdir().expect("create directory");
    let sources = directory.path().join("sources");
    small(&sources, "real", 1);
    std::os::unix::fs::symlink(directory.path(), sources.join("a-link")).expect("create symlink");
    let output = trued()
        .args(["--url", "http://127.0.0.1:9", "-o", "json", "repo", "import"])
        .arg(&sources)
        .output()
        .expect("runs");
    assert_fails_with(&output, 5, &["127.0.0.1:9"]);
    let imports: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let imports = imports["imports"].as_array().expect("expected an array");
    assert_eq!(imports.len(), 1, "{imports:?}");
    assert_eq!(imports[0]["outcome"], "refused");
}

/// Creates a database with `trued migrate` and returns its URL.
fn database(directory: &Path) -> String {
    let url = format!("sqlite:{}", directory.join("trued.db").display());
    let output = trued().args(["migrate", "--database-url", &url]).output().expect("runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    url
}

/// Registers a component and returns the path of its credentials file.
fn register_component(directory: &Path, url: &str, role: &str) -> PathBuf {
    let output = trued()
        .args(["component", "add", role, &format!("{role}-1"), "--database-url", url])
        .output()
        .expect("runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let path = directory.join(format!("{role}.json"));
    std::fs::write(&path, output.stdout).expect("written");
    path
}

/// Builds the command that starts a component.
fn component_command(command: &str, credentials: &Path, url: &str) -> std::process::Command {
    let mut started = trued();
    started.args([command, "--credentials"]).arg(credentials).args(["--database-url", url]);
    started
}

const COMPONENTS: [(&str, &str); 3] =
    [("serve", "controller"), ("worker", "worker"), ("router", "router")];

#[test]
fn port_in_use_error_names_the_setting() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = occupied.local_addr().expect("read local address").to_string();
    let directory = tempfile::tempdir().expect("create directory");
    let data = directory.path().join("data");
    let up = |more: &[&str]| {
        trued()
            .args(["up", "--listen", "127.0.0.1:0", "--data"])
            .arg(&data)
            .args(more)
            .output()
            .expect("runs")
    };
    let hint =
        |given: &str| format!("{address} is already in use; set another address with {given}");
    assert_fails_with(&up(&["--router-listen", &address]), 2, &[&hint("--router-listen")]);
    let file = directory.path().join("trued.toml");
    std::fs::write(&file, format!("[router]\nlisten = \"{address}\"\n")).expect("written");
    let line = format!("router.listen ({}:2)", file.display());
    assert_fails_with(&up(&["--config", file.to_str().expect("text")]), 2, &[&hint(&line)]);
    assert!(!data.exists(), "ports must be checked before anything is created");

    let url = database(directory.path());
    let worker = register_component(directory.path(), &url, "worker");
    let router = register_component(directory.path(), &url, "router");
    let serve = register_component(directory.path(), &url, "controller");
    for (command, credentials, variable) in [
        ("worker", &worker, "TRUED_TELEMETRY__METRICS_LISTEN"),
        ("router", &router, "TRUED_TELEMETRY__METRICS_LISTEN"),
        ("router", &router, "TRUED_ROUTER__LISTEN"),
        ("serve", &serve, "TRUED_HTTP__LISTEN"),
    ] {
        let output = component_command(command, credentials, &url)
            .env("TRUED_ROUTER__LISTEN", "127.0.0.1:0")
            .env(variable, &address)
            .output()
            .expect("runs");
        assert_fails_with(&output, 2, &[&hint(variable)]);
    }
    let output = component_command("serve", &serve, &url)
        .args(["--listen", &address])
        .output()
        .expect("runs");
    assert_fails_with(&output, 2, &[&hint("--listen")]);
}

fn agent_with_port_in_use_creates_nothing(up: &LocalFleet) {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = occupied.local_addr().expect("read local address").to_string();
    let root = up.directory.path().join("root");
    let output = trued()
        .args(["agent", "--listen", &address, "--credentials"])
        .arg(up.data().join("keys/fs-1.json"))
        .arg("--root")
        .arg(&root)
        .output()
        .expect("runs");
    assert_fails_with(&output, 2, &[&address, "in use", "--listen"]);
    assert!(!root.exists());
}

#[test]
fn config_check_connect_tests_database_and_redis() {
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("trued.toml");
    let check = |text: &str| {
        std::fs::write(&file, text).expect("written");
        trued()
            .arg("--config")
            .arg(&file)
            .args(["config", "check", "--connect"])
            .output()
            .expect("runs")
    };
    let assert_passes = |text: &str, fragment: &str| {
        let output = check(text);
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && printed.contains(fragment), "{output:?}");
    };
    let missing = directory.path().join("treud.db");
    let mistyped = format!("[database]\nurl = \"sqlite:{}\"\n", missing.display());
    assert_fails_with(&check(&mistyped), 2, &["database file", "treud.db does not exist"]);
    assert!(!missing.exists());
    let database = format!("[database]\nurl = \"{}\"\n", database(directory.path()));
    assert_passes(&database, "the database is reachable and its schema is up to date");
    let with = |redis: &str| format!("{database}[redis]\nurl = \"{redis}\"\n");
    assert_fails_with(&check(&with("redis://127.0.0.1:1")), 5, &["Redis: ", "check redis.url"]);
    if let Some(mut redis) = Redis::prepare() {
        redis.start();
        assert_passes(&with(&redis.url()), "Redis accepts writes");
    }
}

#[test]
fn unknown_environment_variables_are_reported() {
    let check =
        |name: &str| trued().env(name, "20s").args(["config", "check"]).output().expect("runs");
    assert_fails_with(
        &check("TRUED_FLEET__GRAZE"),
        2,
        &["TRUED_FLEET__GRAZE", "unknown key fleet.graze; valid keys: fleet."],
    );
    assert_fails_with(
        &check("TRUED_GRACE"),
        0,
        &["ignoring unknown environment variable TRUED_GRACE", "TRUED_SECTION__KEY"],
    );
    assert!(check("TRUED_TEST_GRACE").stderr.is_empty());
}

#[test]
fn credentials_from_another_fleet_are_rejected() {
    let directory = tempfile::tempdir().expect("create directory");
    let other = directory.path().join("other");
    std::fs::create_dir(&other).expect("create directory");
    let ours = database(directory.path());
    let theirs = database(&other);
    for (command, role) in COMPONENTS {
        let credentials = register_component(&other, &theirs, role);
        let output = component_command(command, &credentials, &ours)
            .env("TRUED_HTTP__LISTEN", "127.0.0.1:0")
            .env("TRUED_ROUTER__LISTEN", "127.0.0.1:0")
            .output()
            .expect("runs");
        let expected = [
            credentials.to_str().expect("text"),
            &format!("for {role} {role}-1 in fleet"),
            "but the database belongs to fleet",
        ];
        assert_fails_with(&output, 2, &expected);
    }
    // The same applies to a controller's embedded worker.
    let controller = register_component(directory.path(), &ours, "controller");
    let serve_with_worker = |worker: &Path| {
        let mut serve = component_command("serve", &controller, &ours);
        serve.args(["--listen", "127.0.0.1:0", "--worker", "--worker-credentials"]).arg(worker);
        serve.output().expect("runs")
    };
    let expected = ["for worker worker-1 in fleet", "but the database belongs to fleet"];
    assert_fails_with(&serve_with_worker(&other.join("worker.json")), 2, &expected);
    // Credentials that were replaced by newer ones.
    let old = directory.path().join("old.json");
    std::fs::rename(register_component(directory.path(), &ours, "worker"), &old).expect("renamed");
    register_component(directory.path(), &ours, "worker");
    assert_fails_with(
        &serve_with_worker(&old),
        2,
        &["the credentials of worker worker-1 have been replaced"],
    );
}

#[test]
fn missing_database_file_is_not_created() {
    let directory = tempfile::tempdir().expect("create directory");
    let url = database(directory.path());
    let missing = directory.path().join("treud.db");
    let mistyped = format!("sqlite:{}", missing.display());
    let named = format!("database file {} does not exist", missing.display());
    let assert_missing_database = |output: &Output| {
        assert_fails_with(output, 2, &[&named, "--database-url"]);
        assert!(!missing.exists());
    };
    for (command, role) in COMPONENTS {
        let credentials = register_component(directory.path(), &url, role);
        let output = component_command(command, &credentials, &mistyped)
            .env("TRUED_HTTP__LISTEN", "127.0.0.1:0")
            .env("TRUED_ROUTER__LISTEN", "127.0.0.1:0")
            .output()
            .expect("runs");
        assert_missing_database(&output);
    }
    for command in [
        ["migrate", "--check", "--database-url", &mistyped].as_slice(),
        &["component", "add", "worker", "w-9", "--database-url", &mistyped],
        &["goal", "check", "goals/replicas-match.sql", "--database-url", &mistyped],
    ] {
        assert_missing_database(&trued().args(command).output().expect("runs"));
    }
    let nowhere = format!("sqlite:{}", directory.path().join("no/such/trued.db").display());
    let output = trued().args(["migrate", "--database-url", &nowhere]).output().expect("runs");
    assert_fails_with(&output, 2, &[&nowhere, "unable to open", "--database-url"]);
}

#[test]
fn invalid_data_directory_is_a_usage_error() {
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("file");
    std::fs::write(&file, "mine").expect("written");
    for (path, why) in [(file.clone(), "it is a file"), (file.join("data"), "its parent is a file")]
    {
        let output = trued()
            .args(["up", "--listen", "127.0.0.1:0", "--data"])
            .arg(&path)
            .output()
            .expect("runs");
        assert_fails_with(&output, 2, &[path.to_str().expect("text"), why, "--data"]);
    }
}

#[test]
fn migrate_check_exit_codes_match_help() {
    let directory = tempfile::tempdir().expect("create directory");
    let empty = directory.path().join("empty.db");
    std::fs::write(&empty, "").expect("written");
    let check = |url: &str| {
        trued().args(["migrate", "--check", "--database-url", url]).output().expect("runs")
    };
    assert_fails_with(&check(&format!("sqlite:{}", empty.display())), 2, &["no trued schema"]);
    assert_eq!(empty.metadata().expect("exists").len(), 0);
    let url = database(directory.path());
    assert_eq!(check(&url).status.code(), Some(0));
    let drop_builtin = "DELETE FROM revision_files WHERE path = 'goals/racks-differ.sql'";
    execute_sql(&directory.path().join("trued.db"), drop_builtin);
    assert_eq!(check(&url).status.code(), Some(1));
    add_future_migration(&directory.path().join("trued.db"));
    assert_fails_with(&check(&url), 2, &["newer"]);
    let help = trued().args(["migrate", "--help"]).output().expect("runs");
    let help =
        String::from_utf8_lossy(&help.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        help.contains(
            "Exit code 1: migrations or built-in goals are pending; 2: the schema is missing or \
             from a newer trued"
        ),
        "{help}"
    );
}

#[test]
fn replication_factor_is_validated_locally() {
    let unreachable_url = ["--url", "http://127.0.0.1:9"];
    for command in [
        ["repo", "set", "x", "--replicas", "0"].as_slice(),
        &["repo", "set", "x", "--replicas", "17"],
        &["repo", "create", "x", "--replicas", "0"],
        &["repo", "import", ".", "--replicas", "0"],
    ] {
        assert_fails_with(
            &trued().args(unreachable_url).args(command).output().expect("runs"),
            2,
            &["from 1 to 16"],
        );
    }
}

#[test]
#[ignore = "runs with --full"]
fn slow_start_reports_what_it_is_waiting_for() {
    let up = LocalFleet::idle(&[]);
    let roots = up.data().join("fileservers");
    std::fs::create_dir_all(&roots).expect("create directory");
    std::fs::write(roots.join("fs-2"), "not a directory").expect("written");
    let mut command = trued();
    command.args(["up", "--listen", "127.0.0.1:0", "--data"]).arg(up.data());
    let mut process = Process::start(&mut command);
    process.wait_for_output("waiting for fileserver fs-2 to be online", trued_testkit::secs(60));
    process.wait_for_output("not ready after 2", trued_testkit::secs(60));
    process.wait_for_output("ready, but not all fileservers are online", trued_testkit::secs(60));
    process.signal("TERM");
    process.wait_for_exit(trued_testkit::secs(30));
}

#[test]
#[ignore = "runs with --full"]
fn database_login_failure_is_reported_clearly() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    server.query("postgres", "CREATE ROLE app LOGIN PASSWORD 'right'");
    server.write("pg_hba.conf", "host all app all scram-sha-256\nhost all all all trust\n");
    server.query("postgres", "SELECT pg_reload_conf()");
    let url = |who: &str, name: &str| format!("postgres://{who}@127.0.0.1:{}/{name}", server.port);
    trued_testkit::wait_until("the new pg_hba.conf is in effect", trued_testkit::secs(20), || {
        let output = trued()
            .args(["migrate", "--check", "--database-url", &url("app:wrong", "trued")])
            .output()
            .expect("runs");
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.code() == Some(1) {
            return Err(printed);
        }
        assert_fails_with(
            &output,
            5,
            &["password authentication failed for user \"app\"\n", "database.password_file"],
        );
        assert!(!printed.contains("at line") && !printed.contains("wrong"), "{printed}");
        Ok(())
    });
    let output = trued()
        .args(["migrate", "--database-url", &url("postgres", "nonesuch")])
        .output()
        .expect("runs");
    assert_fails_with(&output, 5, &["database \"nonesuch\" does not exist", "--database-url"]);
}
