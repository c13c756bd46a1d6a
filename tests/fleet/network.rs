//! Gives each component its own network namespace on one bridge, so that any link can be cut.
//!
//! The test runs in process, network and mount namespaces that are removed when it exits. Without
//! namespace support, components use loopback addresses and links cannot be cut.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use trued_testkit::process::Process;

/// Environment variable that is set when the test runs inside its namespaces.
const IN_NAMESPACE_VAR: &str = "TRUED_TEST_INSIDE";
const UNSHARE_ARGS: [&str; 6] =
    ["--net", "--pid", "--fork", "--kill-child", "--mount", "--mount-proc"];
/// Unused MAC address. Packets sent to it are silently dropped.
const BLACKHOLE_MAC: &str = "02:00:00:00:de:ad";

/// A one-way link from a node to an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub from: Option<usize>,
    pub to: String,
}

/// The nodes, and the hub where the databases and clients run.
#[derive(Clone)]
pub struct Network {
    isolated: bool,
}

fn sh(script: &str) -> bool {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    if !output.status.success() {
        eprintln!("{script}: {}", String::from_utf8_lossy(&output.stderr));
    }
    output.status.success()
}

/// Whether this process runs inside the test's namespaces.
pub fn in_namespace() -> bool {
    std::env::var_os(IN_NAMESPACE_VAR).is_some()
}

/// Re-runs a test from this binary in new namespaces. Returns false if already inside them or if
/// they cannot be created.
pub fn rerun_in_namespace(test: &str) -> bool {
    if in_namespace() {
        return false;
    }
    let probe = "mount -t tmpfs tmpfs /run && ip link add br0 type bridge && ip netns add x";
    let possible = Command::new("unshare").args(UNSHARE_ARGS).args(["sh", "-ec", probe]).output();
    if !possible.is_ok_and(|output| output.status.success()) {
        return false;
    }
    let temp_dir = tempfile::tempdir().expect("create directory");
    // The shell is PID 1 in the namespace and reaps orphaned processes.
    let mut child = Command::new("unshare")
        .args(UNSHARE_ARGS)
        .args([
            "sh",
            "-c",
            "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs \"$TMPDIR\" && \"$@\"; exit $?",
        ])
        .arg("sh")
        .arg(std::env::current_exe().expect("find test binary"))
        .args(["--include-ignored", "--exact", test, "--nocapture"])
        .env(IN_NAMESPACE_VAR, "1")
        .env("TMPDIR", temp_dir.path())
        .stdin(Stdio::piped())
        .spawn()
        .expect("spawn unshare");
    // Keep stdin open: the child exits on EOF if this process dies.
    let alive = child.stdin.take();
    let status = child.wait().expect("wait for unshare");
    drop(alive);
    assert!(status.success(), "see above: {status}");
    true
}

impl Network {
    /// Creates a network with the given number of nodes.
    #[allow(clippy::disallowed_methods, reason = "the thread exits with the process")]
    pub fn create(nodes: usize) -> Self {
        let isolated = in_namespace();
        if isolated {
            std::thread::spawn(|| {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                std::process::exit(1);
            });
            let hub = "ip link set lo up; ip link add br0 type bridge; \
                 ip addr add 10.0.0.1/24 dev br0; \
                 ip link set br0 up";
            assert!(sh(hub), "failed to create the hub");
            for n in 0..nodes {
                let address = 10 + n;
                let node = format!(
                    "ip netns add p{n}; ip link add v{n} type veth peer name eth0 netns p{n}; ip \
                     link set v{n} master br0 up; ip -n p{n} addr add 10.0.0.{address}/24 dev \
                     eth0; ip -n p{n} link set eth0 up; ip -n p{n} link set lo up"
                );
                assert!(sh(&node), "failed to create a node");
            }
        }
        Self { isolated }
    }

    /// Whether links can be cut and disks can be filled.
    pub fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Returns a node's IP address.
    pub fn address(&self, node: usize) -> String {
        format!("{}.{}", if self.isolated { "10.0.0" } else { "127.0.1" }, 10 + node)
    }

    /// Returns the address on which the databases listen.
    pub fn hub(&self) -> &'static str {
        if self.isolated { "10.0.0.1" } else { "127.0.0.1" }
    }

    /// Builds a command that runs on the given node.
    pub fn command_on(&self, node: usize, program: &OsStr) -> Command {
        if !self.isolated {
            return Command::new(program);
        }
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/p{node}")).arg(program);
        command
    }

    /// Creates a directory, backed by its own tmpfs if namespaces are available.
    pub fn mount_disk(&self, path: &Path, size: &str) {
        std::fs::create_dir_all(path).expect("create directory");
        assert!(
            !self.isolated
                || sh(&format!("mount -t tmpfs -o size={size} tmpfs {}", path.display())),
            "failed to mount tmpfs"
        );
    }

    /// Cuts or restores a link.
    pub fn cut(link: &Link, is_cut: bool) {
        let (namespace, device) = match link.from {
            Some(node) => (format!("-n p{node}"), "eth0"),
            None => (String::new(), "br0"),
        };
        let change = if is_cut {
            format!("replace {} lladdr {BLACKHOLE_MAC} dev {device} nud permanent", link.to)
        } else {
            // An overlapping fault may already have restored this link.
            format!("del {} dev {device} 2>/dev/null || true", link.to)
        };
        assert!(sh(&format!("ip {namespace} neigh {change}")), "{link:?}");
    }

    /// Silently drops the full-size packets that are sent to a node, or delivers them again.
    pub fn drop_full_packets(senders: &[Option<usize>], to: usize, is_dropping: bool) {
        // The kernel does not apply a link's MTU to a packet that it has yet to segment.
        let segments = if is_dropping { 1 } else { u16::MAX };
        for sender in senders {
            let device =
                sender.map_or("link set br0".to_owned(), |n| format!("-n p{n} link set eth0"));
            assert!(sh(&format!("ip {device} gso_max_segs {segments}")));
        }
        assert!(sh(&format!("ip link set v{to} mtu {}", if is_dropping { 1_490 } else { 1_500 })));
    }

    /// Makes a node answer its own packets to `address`, or stops that.
    pub fn claim_address(node: usize, address: &str, is_claimed: bool) {
        let change = if is_claimed { "add" } else { "del" };
        assert!(sh(&format!("ip -n p{node} addr {change} {address}/32 dev lo")));
    }

    /// Drops a node's packets to a port of any host, or delivers them again.
    pub fn cut_port(node: usize, port: u16, is_cut: bool) {
        let change = if is_cut { "add" } else { "del" };
        assert!(sh(&format!("ip -n p{node} rule {change} ipproto tcp dport {port} blackhole")));
    }
}

/// Simulates packet loss and retransmission delay by cutting and restoring links several times a
/// second. Restores them when stopped.
#[allow(clippy::disallowed_methods, reason = "the thread is joined")]
pub fn drop_packets(links: Vec<Link>, stop: &Arc<AtomicBool>) -> std::thread::JoinHandle<()> {
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            for (is_cut, millis) in [(true, 60), (false, 90)] {
                for link in &links {
                    Network::cut(link, is_cut);
                }
                std::thread::sleep(Duration::from_millis(millis));
            }
        }
    })
}

/// Simulates CPU starvation by suspending and resuming a process several times a second until
/// stopped.
pub fn throttle(process: &Process, stop: &Arc<AtomicBool>) {
    use rustix::process::{Pid, Signal, kill_process};
    let Some(pid) = Pid::from_raw(process.pid()) else { return };
    let stop = Arc::clone(stop);
    #[allow(clippy::disallowed_methods, reason = "the thread exits when the stop flag is set")]
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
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
