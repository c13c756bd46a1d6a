//! What the pool monitor makes of real replication clients.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::engine::health::DatabaseHealth;
use trued_db::settings::BackpressureSettings;
use trued_testkit::postgres::PostgresServer;
use trued_testkit::process::Process;
use trued_testkit::proxy::DelayProxy;
use trued_testkit::{secs, wait_until, wait_until_async};

/// Returns a new monitor's first reading. The server must have `fsync` off, whose warning shows
/// that the reading was made.
fn first_reading(server: &PostgresServer, role: &str) -> DatabaseHealth {
    let url = format!("postgres://{role}@127.0.0.1:{}/trued", server.port);
    tokio::runtime::Runtime::new().expect("build runtime").block_on(async {
        let db = Database::open(&url).await.expect("open database");
        let stop = CancellationToken::new();
        let reading = async {
            let has_read = async || !db.health().risks.is_empty();
            wait_until_async("the monitor has read the settings", secs(60), has_read).await;
            stop.cancel();
        };
        tokio::join!(db.run_monitor(BackpressureSettings::default(), stop.clone()), reading);
        db.close().await;
        db.health()
    })
}

fn warns_of_failover(health: &DatabaseHealth) -> bool {
    health.risks.iter().any(|risk| risk.contains("by a failover"))
}

/// Commits until this many replication clients meet the condition.
fn commit_until(server: &PostgresServer, clients: usize, condition: &str) {
    wait_until(&format!("{clients} clients have {condition}"), secs(60), || {
        server.query("trued", "INSERT INTO writes DEFAULT VALUES");
        let count = format!("SELECT count(*) FROM pg_stat_replication WHERE {condition}");
        let count = server.query("trued", &count);
        let all = || server.query("trued", "SELECT * FROM pg_stat_replication");
        if count == clients.to_string() { Ok(()) } else { Err(all()) }
    });
}

/// Creates a directory in which the server's user can write.
fn shared_directory(parent: &Path, name: &str) -> PathBuf {
    let path = parent.join(name);
    std::fs::create_dir(&path).expect("create directory");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o777)).expect("changed");
    path
}

#[test]
#[ignore = "runs with --full"]
fn only_standbys_warn_and_only_slow_flushes_lag() {
    let temporary = tempfile::tempdir().expect("create directory");
    let directory = |name: &str| shared_directory(temporary.path(), name);
    // The checkpoint of a backup would remove the WAL that a client without a slot has yet to read.
    let settings = ["fsync=off", "wal_level=logical", "max_wal_senders=10", "wal_keep_size=1GB"];
    let Some(server) = PostgresServer::start(temporary.path(), &settings) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    server.query("trued", "CREATE ROLE plain LOGIN; CREATE TABLE writes ()");
    server.query("trued", "CREATE PUBLICATION everything FOR ALL TABLES");
    let client = |program: &str, arguments: &str| {
        let mut command = server.program(program);
        command.current_dir(directory(program)).args(["-d", &server.url()]);
        Process::start(command.args(arguments.split(' ')))
    };
    let logical = "--slot=s --create-slot --plugin=pgoutput --start --file=out \
                   --option=proto_version=1 --option=publication_names=everything";
    let _clients = [
        client("pg_receivewal", "--directory=. --synchronous"),
        client("pg_recvlogical", logical),
        client("pg_basebackup", "--pgdata=copy --checkpoint=fast --max-rate=32k --wal-method=none"),
    ];
    commit_until(&server, 3, "state = 'backup' OR replay_lag > '3s'");
    for role in ["postgres", "plain"] {
        let health = first_reading(&server, role);
        assert!(!warns_of_failover(&health) && health.note.is_none(), "{role}: {health:?}");
        assert!(health.replication_lag.is_zero(), "{role}: {health:?}");
    }

    // Without the grant, only its name tells an archiver from a standby.
    let mut renamed = server.program("pg_receivewal");
    renamed.current_dir(directory("renamed")).env("PGAPPNAME", "renamed");
    let _renamed = Process::start(renamed.args(["-d", &server.url(), "--directory=."]));
    commit_until(&server, 1, "application_name = 'renamed' AND state = 'streaming'");
    let risks = first_reading(&server, "plain").risks.concat();
    assert!(risks.contains("if a replication client is a standby"), "{risks}");
    server.query("trued", "CREATE ROLE granted LOGIN IN ROLE pg_read_all_stats");
    assert!(!warns_of_failover(&first_reading(&server, "granted")));

    // The primary sees the same of a standby that is too slow to replay.
    let mut delayed = server.standby(&directory("delayed"), &["recovery_min_apply_delay=1h"]);
    commit_until(&server, 1, "application_name = 'walreceiver' AND replay_lag > flush_lag + '3s'");
    let health = first_reading(&server, "postgres");
    assert!(warns_of_failover(&health) && health.replication_lag < secs(3), "{health:?}");
    delayed.stop();
    commit_until(&server, 0, "application_name = 'walreceiver'");

    let proxy = DelayProxy::start(format!("127.0.0.1:{}", server.port), "127.0.0.1");
    let source = format!("primary_conninfo=host=127.0.0.1 port={} user=postgres", proxy.port);
    let _slow = server.standby(&directory("slow"), &[&source, "cluster_name=slow"]);
    commit_until(&server, 1, "application_name = 'slow' AND replay_lsn IS NOT NULL");
    let health = first_reading(&server, "plain");
    assert!(warns_of_failover(&health) && health.note.is_some(), "{health:?}");
    proxy.delay(secs(1));
    wait_until("the slow standby warns and lags", secs(60), || {
        server.query("trued", "INSERT INTO writes DEFAULT VALUES");
        let health = first_reading(&server, "postgres");
        let is_noticed = warns_of_failover(&health) && health.replication_lag >= secs(1);
        if is_noticed { Ok(()) } else { Err(format!("{health:?}")) }
    });
}
