//! Test databases: always SQLite, plus PostgreSQL if a server is configured.

use std::process::Command;

/// A database private to one test.
pub struct TestDatabase {
    /// Value for `--database-url`.
    pub url: String,
    server: Option<(String, String)>,
}

/// Returns the PostgreSQL server URL set by `script/test`.
pub fn postgres_server() -> Option<String> {
    std::env::var("TRUED_TEST_POSTGRES_URL").ok().filter(|url| !url.is_empty())
}

impl TestDatabase {
    /// Uses a SQLite file in the given directory.
    pub fn sqlite(directory: &std::path::Path) -> Self {
        Self { url: format!("sqlite:{}", directory.join("trued.sqlite").display()), server: None }
    }

    /// Creates an empty database on the server.
    pub fn postgres(server: &str, name: &str) -> Self {
        let name = format!("it_{name}_{}", std::process::id());
        remove(server, &name);
        psql(server, &format!("CREATE DATABASE {name}"));
        let (base, rest) = server.rsplit_once('/').expect("the URL has no database name");
        let query = rest.split_once('?').map_or(String::new(), |(_, query)| format!("?{query}"));
        Self { url: format!("{base}/{name}{query}"), server: Some((server.to_owned(), name)) }
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        if let Some((server, name)) = &self.server {
            remove(server, name);
        }
    }
}

/// Drops the database and its roles, which are server-wide.
fn remove(server: &str, name: &str) {
    let oid = psql(server, &format!("SELECT oid FROM pg_database WHERE datname = '{name}'"));
    psql(server, &format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"));
    for kind in ["goals", "dashboards"].iter().filter(|_| !oid.trim().is_empty()) {
        psql(server, &format!("DROP ROLE IF EXISTS trued_{kind}_{}", oid.trim()));
    }
}

/// Runs a statement with `psql` and returns its output.
pub fn psql(server: &str, statement: &str) -> String {
    let output = Command::new("psql")
        .args(["-X", "-q", "-A", "-t", "-d", server, "-c", statement])
        .output()
        .expect("run psql");
    assert!(output.status.success(), "psql: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
