//! Disks that lose their unsynced writes.
//!
//! Each disk is an XFS image on a loop device, and all images are files on one outer XFS. A disk's
//! flush is an `fsync` of its image. Shutting the outer file system down without flushing its log
//! therefore fails all disks at the same instant, and discards whatever they have not flushed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use trued_testkit::git::output_text;
use trued_testkit::{secs, skip, wait_until};

/// Set inside the namespaces, to the directory that the test may use.
const DIRECTORY_VARIABLE: &str = "TRUED_TEST_POWER_LOSS_DIRECTORY";
const OUTER: &str = "outer";

/// Returns the test's directory if this process runs in private namespaces. Otherwise runs `test`
/// in such a process, or reports a skip, and returns `None`.
///
/// However that process ends, the kernel kills its descendants, drops its mounts and releases their
/// loop devices.
pub fn enter_namespaces(test: &str) -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        return Some(directory.into());
    }
    let directory = tempfile::tempdir().expect("create directory");
    let probe = "xfs_io -V && truncate -s 1G probe.img && mkfs.xfs -q probe.img && mkdir probe \
                 && mount -o loop probe.img probe && rm probe.img";
    let probed = in_namespaces().args(["sh", "-c", probe]).current_dir(directory.path()).output();
    if !probed.is_ok_and(|output| output.status.success()) {
        skip("needs root, loop devices and xfsprogs");
        return None;
    }
    let output = in_namespaces()
        .arg(std::env::current_exe().expect("find the test binary"))
        .args(["--include-ignored", "--exact", test, "--nocapture"])
        .env(DIRECTORY_VARIABLE, directory.path())
        .output()
        .expect("run the test");
    let printed = output_text(&output);
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}");
    println!("{printed}");
    None
}

fn in_namespaces() -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--mount-proc"]);
    command.args(["--fork", "--kill-child"]).stdin(Stdio::null());
    command
}

/// File systems with one power supply.
pub struct Disks {
    directory: PathBuf,
    names: &'static [&'static str],
}

impl Disks {
    /// Mounts an empty disk at each of the `names` in `directory`. The images are sparse.
    pub fn create(directory: &Path, names: &'static [&'static str]) -> Self {
        let disks = Self { directory: directory.to_owned(), names };
        disks.format(OUTER, 16 << 30);
        for name in names {
            disks.format(name, 2 << 30);
        }
        disks
    }

    /// Fails every later write. Processes keep running until they are killed.
    pub fn cut_power(&self) {
        self.run("xfs_io", &["-x", "-c", "shutdown", OUTER]).expect("shut down");
    }

    /// Mounts the disks again, which replays their logs. Their users must have been killed.
    pub fn restore_power(&self) {
        for name in self.names.iter().copied().chain([OUTER]) {
            // Orphaned git processes take a moment to fail.
            wait_until(&format!("{name} is unmounted"), secs(60), || self.run("umount", &[name]));
        }
        self.mount(OUTER);
        for name in self.names {
            self.mount(name);
        }
    }

    fn format(&self, name: &str, bytes: u64) {
        let file = std::fs::File::create(self.directory.join(image(name))).expect("create image");
        file.set_len(bytes).expect("resize image");
        self.run("mkfs.xfs", &["-q", &image(name)]).expect("format");
        std::fs::create_dir(self.directory.join(name)).expect("create directory");
        self.mount(name);
    }

    fn mount(&self, name: &str) {
        self.run("mount", &["-o", "loop", &image(name), name]).expect("mount");
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), String> {
        let output = Command::new(program).args(arguments).current_dir(&self.directory).output();
        let output = output.expect(program);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    }
}

fn image(name: &str) -> String {
    if name == OUTER { format!("{OUTER}.img") } else { format!("{OUTER}/{name}.img") }
}

/// Compiles a library that disables the syncs of a process that preloads it, and of its children.
pub fn build_no_sync_library(directory: &Path) -> PathBuf {
    let source = directory.join("no_sync.c");
    let library = directory.join("no_sync.so");
    std::fs::write(&source, include_str!("no_sync.c")).expect("written");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source);
    let output = compiler.output().expect("run cc");
    assert!(output.status.success(), "{}", output_text(&output));
    library
}
