//! Time that processors spent on a measurement: in this process, and in a PostgreSQL on the same machine.
//!
//! PostgreSQL gives each connection a process, and each parallel worker; those that run and those that ended are
//! counted. Nobody else may use the server meanwhile. The kernel counts in hundredths of a second: repeat what is short.

use crate::database::{Database, Result, sample};
use std::time::Duration;

/// What the kernel counts in.
const TICK: Duration = Duration::from_millis(10);

/// Whose time is counted.
#[derive(Debug, Clone, Copy)]
pub struct Processor {
    server: Server,
}

#[derive(Debug, Clone, Copy)]
enum Server {
    /// The engine runs in this process.
    Within,
    /// The process that all others of the server come from.
    Here(i32),
    /// On another machine.
    Away,
}

/// The numbers of `/proc/PID/stat` that stand behind the program's name, which is the second.
fn numbers(text: &str, program: &str) -> Option<Vec<u64>> {
    let (before, after) = text.rsplit_once(") ")?;
    let named = program.is_empty() || before.ends_with(&format!("({program}"));
    named.then(|| after.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect())
}

fn stat(pid: &str, program: &str) -> Option<Vec<u64>> {
    numbers(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?, program)
}

/// Two of these numbers, as time.
fn ticks(numbers: &[u64], at: usize) -> Duration {
    let sum: u64 = numbers.iter().skip(at).take(2).sum();
    TICK * u32::try_from(sum).unwrap_or(u32::MAX)
}

impl Processor {
    /// Finds out where a database's engine runs.
    ///
    /// # Errors
    /// When the engine fails.
    pub async fn of(db: &Database) -> Result<Self> {
        let Some(backend) = sample::backend(db).await? else { return Ok(Self { server: Server::Within }) };
        let parent = stat(&backend.to_string(), "postgres").and_then(|numbers| numbers.get(1).copied());
        let parent = parent.and_then(|pid| i32::try_from(pid).ok());
        Ok(Self { server: parent.map_or(Server::Away, Server::Here) })
    }

    /// Spent until now: in this process, and by the server; none: it runs on another machine.
    #[must_use]
    pub fn spent(self) -> (Duration, Option<Duration>) {
        let here = stat("self", "").map_or(Duration::ZERO, |numbers| ticks(&numbers, 11));
        let server = match self.server {
            Server::Within => Some(Duration::ZERO),
            Server::Away => None,
            Server::Here(pid) => of_server(pid),
        };
        (here, server)
    }

    /// Both together.
    #[must_use]
    pub fn whole(self) -> Option<Duration> {
        let (here, server) = self.spent();
        server.map(|server| here + server)
    }
}

/// Spent until now by this process's threads of one name; of those that ended nothing is known.
#[must_use]
pub fn of_threads(name: &str) -> Duration {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten();
    let texts = threads.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("stat")).ok());
    texts.filter_map(|text| numbers(&text, name)).map(|numbers| ticks(&numbers, 11)).sum()
}

/// Bytes that this process has in memory.
#[must_use]
pub fn resident() -> u64 {
    memory("VmRSS:")
}

/// The most that it ever had.
#[must_use]
pub fn peak() -> u64 {
    memory("VmHWM:")
}

fn memory(key: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(key)).unwrap_or_default();
    1_024 * line.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// The server's ended processes, and those that run.
fn of_server(pid: i32) -> Option<Duration> {
    let ended = ticks(&stat(&pid.to_string(), "postgres")?, 13);
    let processes =
        std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let running =
        processes.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit())).filter_map(|name| {
            let numbers = stat(&name, "postgres")?;
            (numbers.get(1).copied() == u64::try_from(pid).ok()).then(|| ticks(&numbers, 11))
        });
    Some(ended + running.sum::<Duration>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_found_behind_a_name_with_blanks_and_brackets() {
        let text = "7 (a (b) c) S 1 7 7 0 -1 4194560 1 2 3 4 150 25 300 40 20 0";
        let found = numbers(text, "").unwrap();
        assert_eq!(found[1], 1);
        assert_eq!((ticks(&found, 11), ticks(&found, 13)), (TICK * 175, TICK * 340));
        assert!(numbers(text, "postgres").is_none());
    }
}
