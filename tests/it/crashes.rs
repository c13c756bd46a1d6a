//! Process crashes. A dead fileserver's replicas are replaced only after the grace period, and are
//! kept when it returns.

use std::process::Command;
use std::time::{Duration, Instant};
use trued_testkit::process::{Process, program, signal, trued};
use trued_testkit::source::small;
use trued_testkit::up::{LocalFleet, agent_pid, find_agent};
use trued_testkit::{scaled_timeout, secs, wait_until};

#[test]
#[ignore = "runs with --full"]
fn dead_fileserver_is_replaced_after_grace_period() {
    let mut up = LocalFleet::quiet(&["--grace", "20s", "--no-respawn"]);
    // The goals that re-replicate must also be evaluated during the grace period.
    up.policy().schedule(&["replicas-suffice", "last-replicas-safe"], 5);
    for n in 0..6 {
        small(&up.sources(), &format!("r{n}"), 3);
    }
    up.run_ok(&["repo", "import", up.sources().to_str().expect("text")]);
    up.wait_until_goals_met(secs(60));
    let victim = up.replicas("r0")[0].fileserver.clone();
    let (pid, command_line) = agent(up.process().pid(), &victim);

    signal(pid, "KILL");
    let died = Instant::now();
    wait_for_health(&up, &victim, "offline", secs(15));
    while died.elapsed() < Duration::from_secs(18) {
        let replica_count = up.replicas("r0").len();
        // A slow response may reflect the state after the grace period.
        let is_late = died.elapsed() > Duration::from_secs(18);
        assert!(
            replica_count == 3 || is_late,
            "re-replicated within the grace period: {replica_count} replicas"
        );
        std::thread::sleep(Duration::from_millis(500));
    }
    wait_until("every repository has three replicas on other fileservers", secs(90), || {
        let live_count = |name: &String| {
            up.replicas(name)
                .iter()
                .filter(|replica| {
                    replica.fileserver != victim && replica.state == "live" && replica.in_sync
                })
                .count()
        };
        let under_replicated: Vec<_> =
            (0..6).map(|n| format!("r{n}")).filter(|name| live_count(name) < 3).collect();
        if under_replicated.is_empty() { Ok(()) } else { Err(format!("{under_replicated:?}")) }
    });
    let before = up.replicas("r0").len();

    let mut restart = trued();
    restart.args(command_line);
    let _agent = Process::start(&mut restart);
    wait_for_health(&up, &victim, "online", scaled_timeout(secs(10)));
    wait_until("the fileserver is countable again", secs(30), || {
        let listed = up.json(&["fileserver", "list"]);
        let all = listed["fileservers"].as_array().expect("fileservers");
        if all.iter().any(|fileserver| {
            fileserver["name"] == victim.as_str() && fileserver["counts_for_replication"] == true
        }) {
            Ok(())
        } else {
            Err(format!("{listed:#}"))
        }
    });
    up.wait_until_goals_met(secs(120));
    assert_eq!(up.replicas("r0").len(), before, "surplus replicas should be kept");
}

#[test]
#[ignore = "runs with --full"]
fn children_exit_with_parent_and_restart_resumes() {
    let mut up = LocalFleet::quiet(&[]);
    small(&up.sources(), "kept", 3);
    up.run_ok(&["repo", "import", up.sources().join("kept").to_str().expect("text")]);
    let first = children(&mut up);
    up.process().kill();
    wait_until("all agents have exited", secs(30), || all_exited(&first));
    up.launch();
    up.wait_until_goals_met(secs(60));
    assert_eq!(up.replicas("kept").len(), 3);
    let second = children(&mut up);
    up.process().signal("INT");
    let code = up.process().wait_for_exit(scaled_timeout(secs(10)));
    assert_eq!(code, Some(0), "{}", up.process().logs());
    assert_eq!(all_exited(&second), Ok(()), "{}", up.process().logs());
}

fn children(up: &mut LocalFleet) -> Vec<i32> {
    let pid = up.process().pid();
    (1..=4).map(|n| agent(pid, &format!("fs-{n}")).0).collect()
}

fn all_exited(all: &[i32]) -> Result<(), String> {
    let alive: Vec<_> = all
        .iter()
        .filter(|pid| std::path::Path::new(&format!("/proc/{pid}/exe")).exists())
        .collect();
    if alive.is_empty() { Ok(()) } else { Err(format!("{alive:?}")) }
}

#[test]
fn agent_is_respawned_after_binary_is_replaced() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create directory");
    let installed = dir.path().join("trued");
    let install = || {
        let linked = std::fs::hard_link(program(), &installed);
        linked.or_else(|_| std::fs::copy(program(), &installed).map(drop)).expect("installed");
    };
    install();
    let mut command = Command::new(&installed);
    command.args(["up", "--fileservers", "1", "--listen", "127.0.0.1:0", "--data"]);
    command.arg(dir.path().join("data")).env_remove("TRUED_URL").env_remove("TRUED_TOKEN");
    let mut up = Process::start(&mut command);
    up.wait_until_up(secs(60));
    std::fs::remove_file(&installed).expect("removed");
    install();
    let (before, _) = agent(up.pid(), "fs-1");
    signal(before, "KILL");
    wait_until("the agent is restarted", secs(30), || match find_agent(up.pid(), "fs-1") {
        Some(pid) if pid != before => Ok(()),
        _ => Err(up.logs()),
    });
}

fn wait_for_health(up: &LocalFleet, name: &str, health: &str, timeout: Duration) {
    wait_until(&format!("{name} is {health}"), timeout, || {
        let listed = up.json(&["fileserver", "list"]);
        let all = listed["fileservers"].as_array().expect("fileservers");
        if all.iter().any(|fileserver| fileserver["name"] == name && fileserver["health"] == health)
        {
            Ok(())
        } else {
            Err(format!("{listed:#}"))
        }
    });
}

/// Returns the PID of a fileserver's agent under `trued up`, and the arguments to start it
/// manually.
fn agent(up: i32, name: &str) -> (i32, Vec<String>) {
    let pid = agent_pid(up, name);
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).expect("read command line");
    let args = line.split(|byte| *byte == 0).map(|arg| String::from_utf8_lossy(arg).into_owned());
    (pid, args.skip(1).filter(|arg| !arg.is_empty() && arg != "--until-stdin-closes").collect())
}
