//! Where the parts of the fleet stand: each in a network of its own, on one bridge, so that every link can be cut.
//!
//! The whole test runs in namespaces that end with it: processes, networks, disks in memory. Where none can be made, parts
//! stand on addresses of loopback, and nothing is cut.

use crate::support::process::Process;
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Set where the test runs inside its namespaces.
const INSIDE: &str = "TRUED_TEST_INSIDE";
const APART: [&str; 6] = ["--net", "--pid", "--fork", "--kill-child", "--mount", "--mount-proc"];
/// Nobody's: what is sent there is sent, and never comes.
const NOWHERE: &str = "02:00:00:00:de:ad";

/// A link, one way: what the part at a place sends to an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub from: Option<usize>,
    pub to: String,
}

/// The places, and the hub where databases and clients are.
pub struct Network {
    apart: bool,
}

fn sh(script: &str) -> bool {
    let output = Command::new("sh").args(["-ec", script]).output().expect("sh runs");
    if !output.status.success() {
        eprintln!("{script}: {}", String::from_utf8_lossy(&output.stderr));
    }
    output.status.success()
}

/// Whether this process is in there.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs one test of this program again, inside namespaces of its own; false where none can be made.
pub fn runs_inside(test: &str) -> bool {
    if is_inside() {
        return false;
    }
    let tried = "mount -t tmpfs tmpfs /run && ip link add br0 type bridge && ip netns add x";
    let possible = Command::new("unshare").args(APART).args(["sh", "-ec", tried]).output();
    if !possible.is_ok_and(|output| output.status.success()) {
        return false;
    }
    let place = tempfile::tempdir().expect("a directory");
    // The shell is the first process in there: it takes in what others leave behind.
    let mut inside = Command::new("unshare")
        .args(APART)
        .args([
            "sh",
            "-c",
            "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs \"$TMPDIR\" && \"$@\"; exit $?",
        ])
        .arg("sh")
        .arg(std::env::current_exe().expect("this program"))
        .args(["--exact", test, "--nocapture"])
        .env(INSIDE, "1")
        .env("TMPDIR", place.path())
        .stdin(Stdio::piped())
        .spawn()
        .expect("it starts");
    // Held open until the end: all of it ends when this process is gone.
    let alive = inside.stdin.take();
    let status = inside.wait().expect("it ends");
    drop(alive);
    assert!(status.success(), "see above: {status}");
    true
}

impl Network {
    /// Lays a network with so many places.
    #[allow(clippy::disallowed_methods, reason = "a thread that ends with the process")]
    pub fn lay(places: usize) -> Self {
        let apart = is_inside();
        if apart {
            std::thread::spawn(|| {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                std::process::exit(1);
            });
            let hub = "ip link set lo up; ip link add br0 type bridge; ip addr add 10.0.0.1/24 dev br0; ip link set br0 up";
            assert!(sh(hub), "the hub");
            for n in 0..places {
                let address = 10 + n;
                let place = format!(
                    "ip netns add p{n}; ip link add v{n} type veth peer name eth0 netns p{n}; \
                     ip link set v{n} master br0 up; ip -n p{n} addr add 10.0.0.{address}/24 dev eth0; \
                     ip -n p{n} link set eth0 up; ip -n p{n} link set lo up"
                );
                assert!(sh(&place), "a place");
            }
        }
        Self { apart }
    }

    /// Whether links can be cut and disks be filled.
    pub fn is_apart(&self) -> bool {
        self.apart
    }

    /// The address of a place.
    pub fn address(&self, place: usize) -> String {
        format!("{}.{}", if self.apart { "10.0.0" } else { "127.0.1" }, 10 + place)
    }

    /// Where databases listen.
    pub fn hub(&self) -> &'static str {
        if self.apart { "10.0.0.1" } else { "127.0.0.1" }
    }

    /// A program that is to run at a place.
    pub fn at(&self, place: usize, program: &OsStr) -> Command {
        if !self.apart {
            return Command::new(program);
        }
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/p{place}")).arg(program);
        command
    }

    /// A disk of its own, in memory, where that is possible.
    pub fn disk(&self, at: &Path, size: &str) {
        std::fs::create_dir_all(at).expect("a directory");
        assert!(
            !self.apart || sh(&format!("mount -t tmpfs -o size={size} tmpfs {}", at.display())),
            "a disk"
        );
    }

    /// Cuts a link, or joins it again.
    pub fn cut(link: &Link, is_cut: bool) {
        let (namespace, device) = match link.from {
            Some(place) => (format!("-n p{place}"), "eth0"),
            None => (String::new(), "br0"),
        };
        let change = if is_cut {
            format!("replace {} lladdr {NOWHERE} dev {device} nud permanent", link.to)
        } else {
            // Another fault that cut it too may have ended before.
            format!("del {} dev {device} 2>/dev/null || true", link.to)
        };
        assert!(sh(&format!("ip {namespace} neigh {change}")), "{link:?}");
    }
}

/// Cuts links and joins them again many times a second: much of what is sent is lost, and comes late when it is sent again.
/// Ends when told so, with all of them joined.
#[allow(clippy::disallowed_methods, reason = "a thread that is waited for")]
pub fn lose(links: Vec<Link>, over: &Arc<AtomicBool>) -> std::thread::JoinHandle<()> {
    let over = Arc::clone(over);
    std::thread::spawn(move || {
        while !over.load(Ordering::Relaxed) {
            for (is_cut, millis) in [(true, 60), (false, 90)] {
                for link in &links {
                    Network::cut(link, is_cut);
                }
                std::thread::sleep(Duration::from_millis(millis));
            }
        }
    })
}

/// Stops and continues a process many times a second: a machine that has little time for it. Ends when told so.
pub fn hobble(process: &Process, over: &Arc<AtomicBool>) {
    use rustix::process::{Pid, Signal, kill_process};
    let (Some(pid), over) = (Pid::from_raw(process.pid()), Arc::clone(over)) else { return };
    #[allow(clippy::disallowed_methods, reason = "a thread that ends when told so")]
    std::thread::spawn(move || {
        while !over.load(Ordering::Relaxed) {
            for (signal, millis) in [(Signal::STOP, 150), (Signal::CONT, 50)] {
                if kill_process(pid, signal).is_err() {
                    return;
                }
                std::thread::sleep(Duration::from_millis(millis));
            }
        }
        let _ = kill_process(pid, Signal::CONT);
    });
}
