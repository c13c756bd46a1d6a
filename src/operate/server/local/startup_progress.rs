//! Reports what a slow startup is waiting for, every ten seconds.
//!
//! Without output, a user cannot distinguish a slow start from a hung one. This module never aborts
//! the start.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use trued_db::{Database, components};
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::{ByteSize, Timestamp};

use super::fleet::LocalFileserver;
use crate::error::format_chain;

/// Delay before the first report and between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Steps shorter than this are not reported.
const MIN_REPORTED_DURATION: Duration = Duration::from_secs(1);

/// Interval between readiness checks.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for the write that tests whether the database is writable.
const WRITE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timer for the progress reports of one startup.
#[derive(Debug)]
pub struct StartupProgress {
    started_at: Instant,
    next_report: Instant,
    report: fn(&str),
}

impl StartupProgress {
    /// Starts the timer. Reports are passed to `report`.
    pub fn begin(report: fn(&str)) -> Self {
        let started_at = Instant::now();
        Self { started_at, next_report: started_at + REPORT_INTERVAL, report }
    }

    /// Returns whether a report is due and, if so, schedules the next one.
    pub fn is_due(&mut self) -> bool {
        let now = Instant::now();
        let due = now >= self.next_report;
        if due {
            self.next_report = now + REPORT_INTERVAL;
        }
        due
    }

    pub fn line(&self, description: &str) -> String {
        format!(
            "not ready after {} s: waiting for {description}",
            self.started_at.elapsed().as_secs()
        )
    }

    /// Reports that startup is waiting for `description`.
    pub fn report(&self, description: &str) {
        (self.report)(&self.line(description));
    }

    /// Awaits a startup step and reports it periodically while it is slow.
    pub async fn during<T>(&mut self, description: &str, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        // Do not blame a step that has only just started.
        let earliest = Instant::now() + MIN_REPORTED_DURATION;
        loop {
            tokio::select! {
                biased;
                done = &mut step => return done,
                () = tokio::time::sleep_until(self.next_report.max(earliest)) => {
                    if self.is_due() {
                        self.report(description);
                    }
                }
            }
        }
    }
}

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
    let write = components::record_heartbeat(db, component_id, components::Heartbeat::Later);
    match tokio::time::timeout(WRITE_PROBE_TIMEOUT, write).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(format_chain(&error.into())),
        Err(_) => Some(format!("no response within {} s", WRITE_PROBE_TIMEOUT.as_secs())),
    }
}

/// Describes what startup is waiting for once all components are running.
pub fn describe_pending(offline: &[&str], write_error: Option<&str>) -> String {
    let offline_text = match offline {
        [] => None,
        [server] => Some(format!("fileserver {server} to be online")),
        many => Some(format!("fileservers {} to be online", many.join(", "))),
    };
    let write_error = write_error.map(|error| format!("the database to accept writes ({error})"));
    let all: Vec<_> = offline_text.into_iter().chain(write_error).collect();
    all.join(", and for ")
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
    fn describes_pending_conditions() {
        assert_eq!(describe_pending(&["fs-2"], None), "fileserver fs-2 to be online");
        assert_eq!(
            describe_pending(&["fs-1", "fs-2"], Some("database or disk is full")),
            "fileservers fs-1, fs-2 to be online, and for the database to accept writes (database \
             or disk is full)"
        );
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

    #[tokio::test]
    async fn reports_every_ten_seconds() {
        let mut progress = StartupProgress::begin(|_| ());
        assert!(!progress.is_due());
        let ten = Duration::from_secs(10);
        progress.started_at -= ten;
        progress.next_report -= ten;
        assert!(progress.is_due());
        assert_eq!(progress.line("the database"), "not ready after 10 s: waiting for the database");
        assert!(!progress.is_due());
        assert_eq!(progress.during("nothing", std::future::ready(7)).await, 7);
    }
}
