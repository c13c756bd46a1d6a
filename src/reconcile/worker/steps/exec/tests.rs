//! Tests of exit handling and process cleanup, using shell programs.

use super::exit_outcome;
use crate::outcome::StepOutcome;
use rustix::process::{Pid, test_kill_process};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio_util::task::TaskTracker;
use trued_runtime::subprocess::{ProgramOutput, Termination, check_executable, run};
use trued_testkit::{secs, wait_until_async};

const TIMEOUT: Duration = Duration::from_mins(1);

async fn sh(script: &str, timeout: Duration) -> ProgramOutput {
    let arguments = ["-c".to_owned(), script.to_owned()];
    run(Path::new("/bin/sh"), &arguments, b"{\"goal\":\"a\"}\n", timeout, None, &TaskTracker::new())
        .await
        .unwrap()
}

fn read_pid(path: &Path) -> Pid {
    let text = std::fs::read_to_string(path).unwrap();
    Pid::from_raw(text.trim().parse().unwrap()).unwrap()
}

async fn wait_for_line(file: &Path) {
    let has_line = async || std::fs::read_to_string(file).is_ok_and(|text| text.ends_with('\n'));
    wait_until_async("the program writes a line", secs(90), has_line).await;
}

async fn wait_for_exit(pid: Pid) {
    wait_until_async("the process exits", TIMEOUT, async || test_kill_process(pid).is_err()).await;
}

#[tokio::test]
async fn exit_code_and_last_line_determine_outcome() {
    let succeeded = exit_outcome(
        &sh("echo first; echo sent to the team; echo >&2 noise", TIMEOUT).await,
        TIMEOUT,
    );
    assert_eq!(succeeded, StepOutcome::succeeded("sent to the team"));
    let later = exit_outcome(&sh("echo the pager is busy; exit 75", TIMEOUT).await, TIMEOUT);
    assert_eq!(later, StepOutcome::Unavailable("the pager is busy".into()));
    let failed = exit_outcome(&sh("echo no such team >&2; exit 3", TIMEOUT).await, TIMEOUT);
    assert_eq!(failed, StepOutcome::failed("exit code 3: no such team"));
    let no_output = exit_outcome(&sh("exit 1", TIMEOUT).await, TIMEOUT);
    assert_eq!(no_output, StepOutcome::failed("exit code 1 with no output"));
    let killed = exit_outcome(&sh("kill -KILL $$", TIMEOUT).await, TIMEOUT);
    assert_eq!(killed, StepOutcome::failed("the program was killed by a signal"));
}

#[tokio::test]
async fn program_gets_finding_and_allowlisted_environment() {
    assert_eq!(sh("cat", TIMEOUT).await.message, "{\"goal\":\"a\"}");
    let names = sh("env | cut -d= -f1 | sort | tr '\\n' ' '", TIMEOUT).await.message;
    let listed = |name: &str| {
        matches!(
            name,
            "PATH" | "HOME" | "LANG" | "TZ" | "TMPDIR" | "PWD" | "_" | "SHLVL" | "OLDPWD"
        )
    };
    assert!(names.split_whitespace().all(listed), "{names}");
    assert_eq!(sh("pwd", TIMEOUT).await.message, "/");
}

#[tokio::test]
async fn program_may_ignore_stdin() {
    let arguments = ["-c".to_owned(), "exec <&-; echo done".to_owned()];
    let large_input = vec![b'x'; 1 << 20];
    let exit =
        run(Path::new("/bin/sh"), &arguments, &large_input, TIMEOUT, None, &TaskTracker::new())
            .await
            .unwrap();
    assert_eq!(exit.termination, Termination::Exit(0));
    assert_eq!(exit.message.as_str(), "done");
}

#[tokio::test]
async fn excessive_output_kills_program() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let exit = sh(&format!("echo $$ > {}; exec yes", file.display()), TIMEOUT).await;
    assert_eq!(exit.termination, Termination::OutputLimit);
    wait_for_exit(read_pid(&file)).await;
    let StepOutcome::Failed { message, .. } = exit_outcome(&exit, TIMEOUT) else {
        panic!("expected a failure")
    };
    assert_eq!(message, "the program exceeded 16 MiB of output and was killed");
}

#[tokio::test]
async fn orphaned_child_is_killed_without_delaying_result() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let started = Instant::now();
    // The child keeps the program's output open.
    let exit =
        sh(&format!("sleep 600 & echo $! > {}; echo left one behind", file.display()), TIMEOUT)
            .await;
    assert_eq!(exit.termination, Termination::Exit(0));
    assert_eq!(exit.message.as_str(), "left one behind");
    assert!(started.elapsed() < Duration::from_secs(30));
    wait_for_exit(read_pid(&file)).await;
}

#[tokio::test]
async fn deadline_kills_process_group_that_ignores_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let script = format!(
        "trap '' TERM; sleep 600 & echo $! > {}; while :; do sleep 1; done",
        file.display()
    );
    // A short real deadline could pass before the shell has set its trap and written the PID.
    let pass_deadline = async {
        wait_for_line(&file).await;
        tokio::time::pause();
        tokio::time::advance(TIMEOUT).await;
        tokio::time::resume();
    };
    let (exit, ()) = tokio::join!(sh(&script, TIMEOUT), pass_deadline);
    assert_eq!(exit.termination, Termination::TimedOut);
    wait_for_exit(read_pid(&file)).await;
    let StepOutcome::Failed { message, .. } = exit_outcome(&exit, Duration::from_secs(1)) else {
        panic!("expected a failure")
    };
    assert_eq!(message, "the program timed out after 1 s and was killed");
}

#[tokio::test]
async fn cancelled_attempt_kills_program() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let arguments = ["-c".to_owned(), format!("echo $$ > {}; exec sleep 600", file.display())];
    let reaper = TaskTracker::new();
    let running = run(Path::new("/bin/sh"), &arguments, b"", TIMEOUT, None, &reaper);
    tokio::select! {
        _ = running => panic!("the program should still be running"),
        () = wait_for_line(&file) => {}
    }
    reaper.close();
    reaper.wait().await;
    wait_for_exit(read_pid(&file)).await;
}

#[tokio::test]
async fn program_ignoring_sigterm_is_killed_after_cancellation() {
    let directory = tempfile::tempdir().unwrap();
    let pid = directory.path().join("pid");
    let signalled = directory.path().join("told");
    // The program gets SIGTERM for excessive output, records the signal and keeps running.
    let signalled_path = signalled.display();
    let busy_loop = "yes; while :; do sleep 1; done";
    let script =
        format!("trap 'echo > {signalled_path}' TERM; echo $$ > {}; {busy_loop}", pid.display());
    let reaper = TaskTracker::new();
    let arguments = ["-c".to_owned(), script];
    let running = run(Path::new("/bin/sh"), &arguments, b"", TIMEOUT, None, &reaper);
    tokio::select! { _ = running => {}, () = wait_for_line(&signalled) => {} }
    reaper.close();
    reaper.wait().await;
    wait_for_exit(read_pid(&pid)).await;
}

fn program(mode: u32) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tell");
    std::fs::write(&path, "#!/bin/sh\n").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    (directory, path)
}

#[test]
fn rejects_program_writable_by_others() {
    let (_dir, valid) = program(0o755);
    assert!(check_executable(valid.to_str().unwrap()).is_ok());
    let (_dir, plain) = program(0o644);
    assert!(
        check_executable(plain.to_str().unwrap())
            .unwrap_err()
            .to_string()
            .ends_with("is not an executable file")
    );
    let (_dir, shared) = program(0o775);
    let error = check_executable(shared.to_str().unwrap()).unwrap_err().to_string();
    assert!(error.ends_with("is writable by group or others"), "{error}");
    let (directory, inside) = program(0o755);
    std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    let error = check_executable(inside.to_str().unwrap()).unwrap_err().to_string();
    assert!(error.ends_with("is writable by group or others"), "{error}");
    assert!(check_executable("/nonexistent/tell").is_err());
    assert!(
        check_executable("/usr/bin")
            .unwrap_err()
            .to_string()
            .ends_with("is not an executable file")
    );
}
