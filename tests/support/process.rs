//! Child processes that are killed with the test, whole group, whatever happens.

use std::io::{BufRead as _, BufReader, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The program under test: the one that was built with this, or `TRUED_TEST_PROGRAM`.
pub fn program() -> std::ffi::OsString {
    std::env::var_os("TRUED_TEST_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_trued").into())
}

/// The library that gives a process another clock, where it is installed.
pub fn faketime() -> Option<String> {
    let found = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    let path = |place: &str| format!("{place}/faketime/libfaketime.so.1");
    found.into_iter().map(path).find(|path| std::path::Path::new(path).is_file())
}

/// A command of the program under test.
pub fn trued() -> Command {
    let mut command = Command::new(program());
    command.env_remove("TRUED_URL").env_remove("TRUED_TOKEN").env("NO_COLOR", "1");
    command
}

/// The same on a terminal, which `script` makes (Debian has it everywhere): what is typed there comes from its input.
/// After two minutes it is ended.
pub fn on_a_terminal(words: &[&str]) -> Command {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', "'\\''"));
    let program = program();
    let line = [program.to_str().expect("text")].into_iter().chain(words.iter().copied());
    let line = line.map(quoted).collect::<Vec<_>>().join(" ");
    let mut command = Command::new("script");
    let line = format!("stty rows 24 cols 80; exec timeout --foreground 120 {line}");
    command.args(["-qec", line.as_str(), "/dev/null"]);
    command.env_remove("TRUED_URL").env_remove("TRUED_TOKEN").env("TERM", "xterm");
    command
}

/// A process with everything it said.
pub struct Process {
    child: Child,
    said: Arc<Mutex<String>>,
}

impl Process {
    /// Starts it in a group of its own, collecting both outputs.
    pub fn start(command: &mut Command) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn().expect("the program starts");
        let said = Arc::new(Mutex::new(String::new()));
        collect(child.stdout.take(), &said);
        collect(child.stderr.take(), &said);
        Self { child, said }
    }

    pub fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a pid")
    }

    /// Whether it has ended, however.
    pub fn is_gone(&mut self) -> bool {
        self.child.try_wait().is_ok_and(|status| status.is_some())
    }

    /// Everything it said so far.
    pub fn said(&self) -> String {
        self.said.lock().expect("no panic while held").clone()
    }

    /// Waits until it has said this.
    pub fn hears(&mut self, what: &str, within: Duration) {
        self.hears_that(what, within, |said| said.contains(what));
    }

    /// Waits until it says that it is ready: "not ready after 10 s" is another thing.
    pub fn is_ready(&mut self, within: Duration) {
        self.hears_that("ready", within, |said| said.lines().any(|line| line.starts_with("ready")));
    }

    fn hears_that(&mut self, what: &str, within: Duration, is_said: impl Fn(&str) -> bool) {
        super::until(&format!("process says {what:?}"), within, || {
            let said = self.said();
            if is_said(&said) {
                return Ok(());
            }
            if let Ok(Some(status)) = self.child.try_wait() {
                panic!("ended with {status} before it said {what:?}; it said:\n{said}");
            }
            Err(said)
        });
    }

    /// Sends a signal by name to the process alone, not its group.
    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// `kill -9`, and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for its end by itself.
    pub fn ends(&mut self, within: Duration) -> Option<i32> {
        let (mut code, pid, said) = (None, self.pid(), Arc::clone(&self.said));
        let ended = || match self.child.try_wait() {
            Ok(Some(status)) => {
                code = status.code();
                Ok(())
            }
            other => Err(format!("{other:?}")),
        };
        super::until_or_tell("process ends", within, ended, || {
            held_up(pid, &said.lock().expect("no panic while held"))
        });
        code
    }
}

/// What a process that does not end is, what each of its threads waits for, and the last that it said.
fn held_up(pid: i32, said: &str) -> String {
    let read = |what: String| std::fs::read_to_string(format!("/proc/{pid}/{what}")).unwrap_or_default();
    let threads =
        std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().map(|thread| {
            let thread = thread.file_name();
            let tells = |what: &str| read(format!("task/{}/{what}", thread.display())).trim().to_owned();
            format!("{} {}: {}", tells("comm"), tells("wchan"), tells("syscall"))
        });
    let lines: Vec<_> = said.lines().collect();
    let last = lines[lines.len().saturating_sub(30)..].iter().map(ToString::to_string);
    let story = std::iter::once(read("cmdline".to_owned()).replace('\0', " ")).chain(threads).chain(last);
    story.collect::<Vec<_>>().join("\n")
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(group) = rustix::process::Pid::from_raw(self.pid()) {
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
        self.kill();
    }
}

/// Sends a signal by name to one process. One that is to stop has stopped afterwards: `kill` does not wait for that, and on a
/// busy machine threads go on until the one that was told has its turn.
pub fn signal(pid: i32, name: &str) {
    let status = Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status();
    assert!(status.is_ok_and(|status| status.success()), "kill -{name} {pid}");
    if name == "STOP" {
        let stands = || if runs(pid) { Err(held_up(pid, "")) } else { Ok(()) };
        super::until("every thread has stopped", super::secs(60), stands);
    }
}

/// Whether any thread of it is neither stopped nor gone.
fn runs(pid: i32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok())
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['T', 't', 'Z', 'X'])))
}

#[allow(clippy::disallowed_methods, reason = "a reader thread that ends with its pipe")]
fn collect(from: Option<impl Read + Send + 'static>, said: &Arc<Mutex<String>>) {
    let Some(from) = from else { return };
    let said = Arc::clone(said);
    std::thread::spawn(move || {
        for line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
            let mut said = said.lock().expect("no panic while held");
            said.push_str(&String::from_utf8_lossy(&line));
            said.push('\n');
        }
    });
}
