//! Follows the PostgreSQL guide as an admin who is no superuser, and departs from it in the ways
//! that real servers do.

use std::path::Path;
use std::process::{Command, Output};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client, git_client_ok, output_text};
use trued_testkit::markdown;
use trued_testkit::port::free_port;
use trued_testkit::postgres::{PostgresServer, newest_programs};
use trued_testkit::process::trued;
use trued_testkit::source::small;
use trued_testkit::up::QUIET_SCHEDULE;
use trued_testkit::{secs, skip, wait_until, write_recovery_key};

const GUIDE: &str = include_str!("../../docs/how-to/configure-postgresql.md");
const CREATE: &str = "Create the database";
const PGBOUNCER: &str = "Connect through PgBouncer";
const PASSWORD: &str = "secret";

/// Returns a section's only block in a language, with the passwords filled in.
fn block(heading: &str, language: &str) -> String {
    let blocks = markdown::code(markdown::section(GUIDE, heading), language);
    assert_eq!(blocks.len(), 1, "{heading}: {blocks:?}");
    blocks[0].replace('…', PASSWORD)
}

/// Runs `test` on the default server, and on the newest one if there is one. Like a managed
/// service, each has an `admin` and requires passwords, and has run the guide's first statements.
fn on_each_server(test: impl Fn(&PostgresServer, &Path)) {
    for programs in std::iter::once(None).chain(newest_programs().map(Some)) {
        let temporary = tempfile::tempdir().expect("create directory");
        let directory = temporary.path();
        let server = match programs {
            Some(programs) => Some(PostgresServer::start_from(&programs, directory, &[], &[])),
            None => PostgresServer::start(directory, &[]),
        };
        let Some(mut server) = server else { return skip("no PostgreSQL server is installed") };
        server.query("postgres", "DROP DATABASE trued");
        server.query("postgres", "CREATE ROLE admin LOGIN CREATEROLE CREATEDB");
        let rules = "host all postgres,admin all trust\nhost all all all scram-sha-256\n";
        server.write("pg_hba.conf", rules);
        server.stop();
        server.launch();
        as_admin(&server, "postgres", &block(CREATE, "sql"));
        test(&server, directory);
    }
}

/// Runs each statement in its own transaction, as `psql` does with pasted text.
fn as_admin(server: &PostgresServer, database: &str, statements: &str) {
    let url = format!("postgres://admin@127.0.0.1:{}/{database}", server.port);
    let mut psql = server.program("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &url]);
    for statement in statements.split_inclusive(';').filter(|text| !text.trim().is_empty()) {
        psql.args(["-c", statement]);
    }
    let output = psql.output().expect("run psql");
    assert!(output.status.success(), "{statements}: {}", output_text(&output));
}

fn url(port: u16) -> String {
    format!("postgres://trued:{PASSWORD}@127.0.0.1:{port}/trued")
}

fn init(directory: &Path, settings: &str) -> Output {
    let file = directory.join("init.toml");
    std::fs::write(&file, settings).expect("write settings");
    write_recovery_key(directory);
    let mut command = trued();
    command.arg("--config").arg(file).args(["init", "--name", "first", "--credentials"]);
    command.arg(directory.join("first.json")).output().expect("run trued")
}

/// Starts a fleet, waits for an evaluation of every goal, and creates a repository. Returns the
/// fleet and the repository's URL.
fn start_fleet(directory: &Path, url: &str, database_settings: &str) -> (TestFleet, String) {
    let settings = format!(
        "{database_settings}\n[goals]\nschedule = \"{QUIET_SCHEDULE}\"\n\
         [router]\nanonymous_reads = true\nanonymous_writes = true\n"
    );
    let mut fleet = TestFleet::start(directory, url, 3, &settings);
    fleet.start_worker();
    fleet.wait_until_goals_met(secs(90));
    let router = fleet.add_router("rt-1", &[]).git;
    fleet.run_ok(&["repo", "create", "site"]);
    (fleet, format!("http://{router}/site.git"))
}

/// Runs `init`, evaluates the goals as their own role, and pushes.
fn assert_fleet_works(directory: &Path, url: &str, database_settings: &str) {
    let output = init(directory, database_settings);
    let text = output_text(&output);
    assert!(output.status.success() && text.contains("goals run as role trued_goals"), "{text}");

    let (fleet, remote) = start_fleet(directory, url, database_settings);
    assert!(!fleet.logs().contains("as the main role"), "{}", fleet.logs());
    let source = small(directory, "source", 1);
    git_client_ok(&source, &["push", &remote, "main:refs/heads/日本語"]);
    assert!(git_client_ok(&source, &["ls-remote", &remote]).contains("refs/heads/日本語"));
}

fn direct_settings(server: &PostgresServer) -> String {
    format!("[database]\nurl = \"{}\"\n", url(server.port))
}

#[test]
#[ignore = "runs with --full"]
fn statements_work_without_a_superuser() {
    on_each_server(|server, directory| {
        assert_fleet_works(directory, &url(server.port), &direct_settings(server));
    });
}

#[test]
#[ignore = "runs with --full"]
fn pgbouncer_recipe_works() {
    if Command::new("pgbouncer").arg("-V").output().is_err() {
        return skip("pgbouncer is not installed");
    }
    on_each_server(|server, directory| {
        as_admin(server, "postgres", &block(PGBOUNCER, "sql"));
        let port = free_port();
        let users = directory.join("userlist.txt");
        std::fs::write(&users, block(PGBOUNCER, "text")).expect("write users");
        let recipe = block(PGBOUNCER, "ini")
            .replace("host=sql-1 port=5432", &format!("host=127.0.0.1 port={}", server.port))
            .replace("0.0.0.0\nlisten_port = 6432", &format!("127.0.0.1\nlisten_port = {port}"))
            .replace("/etc/pgbouncer/userlist.txt", users.to_str().expect("text"));
        let file = directory.join("pgbouncer.ini");
        // A killed pooler would leave its socket behind.
        std::fs::write(&file, recipe + "unix_socket_dir =\n").expect("write recipe");
        let pooler =
            PostgresServer::spawn_as_server_user(&["pgbouncer", file.to_str().expect("text")]);
        wait_until("the pooler is listening", secs(30), || {
            std::net::TcpStream::connect(("127.0.0.1", port)).map(drop).map_err(|_| pooler.logs())
        });
        let settings =
            block(PGBOUNCER, "toml").replace("pooler:6432", &format!("127.0.0.1:{port}"));
        assert_fleet_works(directory, &url(port), &settings);
    });
}

#[test]
#[ignore = "runs with --full"]
fn schema_of_the_role_and_serializable_default_work() {
    on_each_server(|server, directory| {
        let statements = "CREATE SCHEMA AUTHORIZATION trued;
            ALTER DATABASE trued SET default_transaction_isolation = serializable;";
        as_admin(server, "trued", statements);
        assert_fleet_works(directory, &url(server.port), &direct_settings(server));

        // The superuser's search path lacks that schema.
        trued_testkit::process::run_on_database(&server.url(), &["migrate"]);
        let schemas = "SELECT schemaname FROM pg_tables WHERE tablename = 'fleet'";
        assert_eq!(server.query("trued", schemas), "trued");
    });
}

#[test]
#[ignore = "runs with --full"]
fn latin1_database_is_refused_by_init_but_still_opens() {
    on_each_server(|server, directory| {
        let statements = block(CREATE, "sql").replace("UTF8", "LATIN1");
        as_admin(
            server,
            "postgres",
            &format!("DROP DATABASE trued; DROP ROLE trued; {statements}"),
        );
        let output = init(directory, &direct_settings(server));
        let text = output_text(&output);
        assert!(!output.status.success() && text.contains("encoding is LATIN1"), "{text}");
        let url = url(server.port);
        let mut up = trued();
        up.args(["up", "--database-url", &url, "--data"]).arg(directory.join("local"));
        let text = output_text(&up.output().expect("run trued"));
        assert!(text.contains("encoding is LATIN1"), "{text}");
        assert_eq!(server.query("trued", "SELECT to_regclass('fleet')"), "");

        let output = trued().args(["migrate", "--database-url", &url]).output().expect("run trued");
        let text = output_text(&output);
        assert!(output.status.success() && text.contains("encoding is LATIN1"), "{text}");

        let (_fleet, remote) = start_fleet(directory, &url, "");
        let source = small(directory, "source", 1);
        let text = output_text(&git_client(&source, &["push", &remote, "main:refs/heads/日本語"]));
        assert!(text.contains("encoding cannot store"), "{text}");
        let unknown = remote.replace("site", "日本語");
        let text = output_text(&git_client(&source, &["ls-remote", &unknown]));
        assert!(text.contains("not found"), "{text}");
        git_client_ok(&source, &["push", &remote, "main"]);
    });
}
