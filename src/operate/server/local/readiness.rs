//! Probes whether a local fleet's agents and database are ready.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use trued_db::Database;
use trued_db::access::component_status::heartbeats;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::{ByteSize, Timestamp};

use super::fleet::LocalFileserver;
use crate::error::format_chain;

/// Interval between readiness checks.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for the write that tests whether the database is writable.
const WRITE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Retries `read` until it succeeds. Returns the last error once the timeout has expired.
pub async fn retry_for<T, E, F: Future<Output = Result<T, E>>>(
    timeout: Duration,
    mut read: impl FnMut() -> F,
) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        match read().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Waits until the agents on these loopback ports accept connections, or the timeout expires.
pub async fn wait_until_serving(ports: &[u16], timeout: Duration) {
    let all_serving = async {
        for port in ports {
            while probe_port(*port).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    let _ = tokio::time::timeout(timeout, all_serving).await;
}

/// Connects, sends nothing and waits for the server to close the connection. Connecting is not
/// enough, because an agent binds its port before it opens its storage root.
async fn probe_port(port: u16) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    stream.shutdown().await?;
    stream.read(&mut [0; 1]).await
}

/// Returns the fileservers that are not online yet. The database can still show one as online from
/// the previous run, so each must have been seen since this start.
pub fn offline_fileservers<'a>(
    all: &[Fileserver],
    members: &'a [LocalFileserver],
    started_at: Timestamp,
) -> Vec<&'a str> {
    let seen_since_start = |server: &Fileserver| server.seen_at.is_some_and(|at| at >= started_at);
    let is_online = |server: &Fileserver| {
        // A fileserver that is leaving never counts for replication.
        let is_leaving = matches!(server.intent, Intent::Evacuate | Intent::Retire);
        server.health == Health::Online
            && (server.counts_for_replication || is_leaving)
            && seen_since_start(server)
            // An agent responds before it has measured its disk, and takes no replicas until then.
            && server.capacity > ByteSize::ZERO
    };
    let has_started = |member: &&LocalFileserver| {
        all.iter().any(|server| server.name == member.name && is_online(server))
    };
    members
        .iter()
        .filter(|member| !has_started(member))
        .map(|member| member.name.as_str())
        .collect()
}

/// Tests whether the database is writable by recording a heartbeat. Returns the error, if any.
pub async fn probe_write(db: &Database, component_id: &str) -> Option<String> {
    let write = heartbeats::record(db, component_id, heartbeats::Heartbeat::Later, None);
    match tokio::time::timeout(WRITE_PROBE_TIMEOUT, write).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(format_chain(&error.into())),
        Err(_) => Some(format!("no response within {} s", WRITE_PROBE_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_planner::testing::fileserver;

    #[tokio::test]
    async fn bound_port_is_not_serving_until_it_accepts() {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let ports = [listener.local_addr().unwrap().port()];
        let mut waiting = std::pin::pin!(wait_until_serving(&ports, Duration::from_hours(1)));
        tokio::time::timeout(Duration::from_millis(50), &mut waiting).await.unwrap_err();
        let mut server = tokio::task::JoinSet::new();
        server.spawn(async move { while listener.accept().await.is_ok() {} });
        tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap();
    }

    #[test]
    fn waits_for_a_new_status_with_the_disks_capacity() {
        let name = "fs-01".to_owned();
        let members =
            [LocalFileserver { name, credentials: "key".into(), root: "root".into(), port: 1 }];
        let seen =
            |at| Fileserver { seen_at: Some(Timestamp::from_millis(at)), ..fileserver(1, 1) };
        let started_at = Timestamp::from_millis(100);
        assert_eq!(offline_fileservers(&[seen(99)], &members, started_at), ["fs-01"]);
        assert!(offline_fileservers(&[seen(100)], &members, started_at).is_empty());
        let unmeasured = Fileserver { capacity: ByteSize::ZERO, ..seen(100) };
        assert_eq!(offline_fileservers(&[unmeasured], &members, started_at), ["fs-01"]);
    }

    #[test]
    fn evacuating_fileserver_is_online_without_counting() {
        let name = "fs-01".to_owned();
        let members =
            [LocalFileserver { name, credentials: "key".into(), root: "root".into(), port: 1 }];
        let now = Timestamp::from_millis(100);
        let offline = |intent| {
            let seen = Fileserver { seen_at: Some(now), ..fileserver(1, 1) };
            let server = Fileserver { intent, counts_for_replication: false, ..seen };
            offline_fileservers(&[server], &members, now).len()
        };
        assert_eq!(offline(Intent::Evacuate), 0);
        assert_eq!(offline(Intent::Serve), 1, "its inventory has not been compared yet");
    }

    #[tokio::test]
    async fn retries_until_timeout() {
        let mut results = [Err("cut off"), Ok(7)].into_iter();
        let result =
            retry_for(Duration::from_mins(1), || std::future::ready(results.next().unwrap())).await;
        assert_eq!(result, Ok(7));
        let result: Result<(), _> =
            retry_for(Duration::ZERO, || std::future::ready(Err("away"))).await;
        assert_eq!(result, Err("away"));
    }
}
