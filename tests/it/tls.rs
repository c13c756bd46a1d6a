//! Tests TLS to PostgreSQL and Redis and from Git clients, password files, and rejection of
//! transaction-mode poolers.

use crate::router::http_get;
use std::path::Path;
use std::process::Command;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client, git_client_ok, output_text};
use trued_testkit::http::create_certificates;
use trued_testkit::port::free_port;
use trued_testkit::postgres::PostgresServer;
use trued_testkit::process::{Process, trued};
use trued_testkit::redis::Redis;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

#[test]
#[ignore = "runs with --full"]
fn postgres_and_redis_use_tls_and_password_files() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let Some(server) = PostgresServer::start(dir, &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let Some(mut redis) = Redis::prepare() else {
        return trued_testkit::skip("no redis-server is installed");
    };
    create_certificates(dir, "");
    let key = std::fs::read_to_string(dir.join("server.key")).expect("read key");
    server.write("server.key", &key);
    server.write(
        "server.crt",
        &std::fs::read_to_string(dir.join("server.pem")).expect("read certificate"),
    );
    server.query("postgres", "ALTER SYSTEM SET ssl = on");
    server.query("postgres", "CREATE ROLE me LOGIN CREATEROLE PASSWORD 'se/cret'");
    server.query("postgres", "ALTER DATABASE trued OWNER TO me");
    // Reload once and wait, because PostgreSQL applies new rules asynchronously.
    server.write("pg_hba.conf", "hostssl all all 127.0.0.1/32 scram-sha-256\n");
    server.query("postgres", "SELECT pg_reload_conf()");
    wait_until("connections without a password are rejected", secs(20), || {
        let output =
            Command::new("psql").args(["-w", "-X", "-d", &server.url(), "-c", "SELECT 1"]).output();
        if output.expect("run psql").status.success() {
            Err("still accepted".to_owned())
        } else {
            Ok(())
        }
    });
    let ca = dir.join("ca.pem");
    let another = dir.join("another.pem");
    let password = dir.join("password");
    std::fs::write(&password, "se/cret\n").expect("written");
    let url = |mode: &str, root: &Path| {
        format!(
            "postgres://me@localhost:{}/trued?sslmode={mode}&sslrootcert={}",
            server.port,
            root.display()
        )
    };
    let migrate = |url: &str| {
        trued()
            .args(["migrate", "--database-url", url])
            .env("TRUED_DATABASE__PASSWORD_FILE", &password)
            .output()
            .expect("run trued")
    };
    let rejected = migrate(&url("disable", &ca));
    assert!(
        !rejected.status.success() && output_text(&rejected).contains("pg_hba.conf"),
        "{}",
        output_text(&rejected)
    );
    let rejected = migrate(&url("verify-full", &another));
    assert!(
        !rejected.status.success(),
        "a certificate from another CA must be rejected: {}",
        output_text(&rejected)
    );
    let succeeded = migrate(&url("verify-full", &ca));
    assert!(succeeded.status.success(), "{}", output_text(&succeeded));

    redis.start_tls(dir, "other secret");
    let redis_password = dir.join("redis-password");
    std::fs::write(&redis_password, "other secret\n").expect("written");
    let added = trued()
        .args([
            "component",
            "add",
            "controller",
            "ctl-1",
            "--database-url",
            &url("verify-full", &ca),
        ])
        .env("TRUED_DATABASE__PASSWORD_FILE", &password)
        .output()
        .expect("run trued");
    assert!(added.status.success(), "{}", output_text(&added));
    let credentials = dir.join("ctl-1.json");
    std::fs::write(&credentials, &added.stdout).expect("written");
    let listen = format!("127.0.0.1:{}", free_port());
    let mut command = trued();
    command
        .args([
            "serve",
            "--listen",
            &listen,
            "--database-url",
            &format!("postgres://me@localhost:{}/trued?sslmode=verify-full", server.port),
            "--credentials",
        ])
        .arg(&credentials)
        .env("TRUED_DATABASE__PASSWORD_FILE", &password)
        .env("TRUED_REDIS__URL", format!("rediss://localhost:{}", redis.port))
        .env("TRUED_REDIS__PASSWORD_FILE", &redis_password)
        .env("TRUED_OUTBOUND__CA_FILE", &ca);
    let mut serve = Process::start(&mut command);
    // Startup opens two sessions per goal, and SCRAM authentication is slow in a debug build.
    serve.wait_for_output("connected to Redis", secs(180));
    // Redis may connect before the API is listening.
    wait_until("the controller is ready and both connections are up", secs(90), || {
        let metrics = http_get(&listen, "/metrics");
        let ready = http_get(&listen, "/readyz");
        let both = metrics.contains("trued_redis_up 1") && metrics.contains("trued_database_up 1");
        if both && ready.contains("200 OK") { Ok(()) } else { Err(format!("{ready}\n{metrics}")) }
    });

    // During shutdown the controller first reports not ready while it still responds.
    serve.signal("TERM");
    wait_until("the controller reports not ready", secs(20), || {
        let response = http_get(&listen, "/readyz");
        if response.contains("503") { Ok(()) } else { Err(response) }
    });
    assert_eq!(serve.wait_for_exit(secs(20)), Some(0), "{}", serve.logs());
}

#[test]
#[ignore = "runs with --full"]
fn router_reloads_renewed_certificate() {
    let directory = tempfile::tempdir().expect("create directory");
    let path_of = |name: &str| directory.path().join(name);
    for name in ["fleet", "first", "next"] {
        std::fs::create_dir(path_of(name)).expect("create directory");
    }
    create_certificates(&path_of("first"), "");
    create_certificates(&path_of("next"), "");
    let renew = |from: &str, name: &str| {
        std::fs::copy(path_of(from).join(name), path_of("fleet").join(name)).expect("copied");
    };
    renew("first", "server.pem");
    renew("first", "server.key");
    let settings = format!(
        "[router]\nanonymous_reads = true\nanonymous_writes = true\ncertificate = \"{}\"\n\
         certificate_key = \"{}\"\n",
        path_of("fleet/server.pem").display(),
        path_of("fleet/server.key").display()
    );
    let engine = TestDatabase::sqlite(&path_of("fleet"));
    let mut fleet = TestFleet::start(&path_of("fleet"), &engine.url, 3, &settings);
    let source = small(&path_of("sources"), "thing", 2);
    fleet.policy().set(&["replication.minimum=1"]);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text"), "--replicas", "1"]);
    let router = fleet.add_router("rt-1", &[]).git;
    let url = format!("https://{router}/thing.git");
    let trust_option =
        |name: &str| format!("http.sslCAInfo={}", path_of(name).join("ca.pem").display());
    let list = |by: &str| {
        git_client(directory.path(), &["-c", &trust_option(by), "ls-remote", "-q", &url])
    };

    git_client_ok(directory.path(), &["-c", &trust_option("first"), "clone", "-q", &url, "clone"]);
    git_client_ok(
        &path_of("clone"),
        &["-c", &trust_option("first"), "push", "-q", "origin", "HEAD:refs/heads/more"],
    );
    assert!(!list("next").status.success(), "the router should serve the first CA's certificate");
    assert!(
        !git_client(directory.path(), &["ls-remote", "-q", &url.replace("https", "http")])
            .status
            .success()
    );

    renew("next", "server.pem");
    wait_until("the partial renewal is logged", secs(20), || {
        let logs = fleet.routers[0].logs();
        if logs.contains("keeping the previous certificate") { Ok(()) } else { Err(logs) }
    });
    assert!(list("first").status.success(), "the old certificate should still work");
    renew("next", "server.key");
    wait_until("the new certificate is served", secs(20), || {
        let listed = list("next");
        if listed.status.success() { Ok(()) } else { Err(output_text(&listed)) }
    });
    assert!(!list("first").status.success(), "the old certificate should no longer be served");
}

#[test]
#[ignore = "runs with --full"]
fn transaction_mode_pooler_is_rejected() {
    if Command::new("pgbouncer").arg("-V").output().is_err() {
        return trued_testkit::skip("pgbouncer is not installed");
    }
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    for (mode, supported) in [("transaction", false), ("session", true)] {
        let port = free_port();
        let file = directory.path().join(format!("{mode}.ini"));
        let text = format!(
            "[databases]\ntrued = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nauth_type = any\npool_mode = {mode}\n\
             unix_socket_dir =\n",
            server.port
        );
        std::fs::write(&file, text).expect("written");
        let _pooler =
            PostgresServer::spawn_as_server_user(&["pgbouncer", file.to_str().expect("text")]);
        wait_until("the pooler is listening", secs(30), || {
            std::net::TcpStream::connect(("127.0.0.1", port))
                .map(drop)
                .map_err(|error| error.to_string())
        });
        let url = format!("postgres://postgres@127.0.0.1:{port}/trued");
        let output = trued().args(["migrate", "--database-url", &url]).output().expect("run trued");
        assert_eq!(output.status.success(), supported, "{mode}: {}", output_text(&output));
        if !supported {
            assert!(
                output_text(&output).contains("pooler in transaction mode"),
                "{}",
                output_text(&output)
            );
        }
    }
}
