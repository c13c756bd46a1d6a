//! Runs the commands of the deployment guide, with local addresses and paths, on an empty database.

use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::markdown;
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, program};
use trued_testkit::source::small;
use trued_testkit::up::replica_path;
use trued_testkit::{secs, wait_until, wait_until_with_diagnostics};

const GUIDE: &str = include_str!("../../docs/how-to/deploy.md");
/// Stands in for `/etc/trued/trued.toml`, which agents do not have.
const PRELUDE: &str = r#"trued() {
    if [ "$1" = agent ]; then exec "$PROGRAM" "$@"; else exec "$PROGRAM" --config "$CONFIG" "$@"; fi
}"#;

/// Returns the lines of the deployment section's code blocks in `language`.
fn guide_lines(language: &str) -> Vec<String> {
    let section = markdown::section(GUIDE, "Deploy a fleet\n").replace("\\\n", " ");
    let lines = markdown::code(&section, language).into_iter().flat_map(str::lines);
    lines.map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// An operator's shell, in a Git repository that has no goal or repair files.
struct Shell {
    directory: PathBuf,
    substitutions: Vec<(String, String)>,
    variables: BTreeMap<String, String>,
}

impl Shell {
    /// Writes the guide's configuration with this database URL.
    fn new(directory: &Path, database: &str) -> Self {
        let local = || format!("127.0.0.1:{}", free_port());
        let path = |name: &str| directory.join(name).display().to_string();
        let api = local();
        let join = local();
        let router = local();
        let substitutions = [
            ("/var/lib/trued", path("lib")),
            ("/srv/trued", path("srv")),
            ("127.0.0.1:7080", api.clone()),
            ("0.0.0.0:7081", join.clone()),
            ("ctl-1:7081", join),
            ("0.0.0.0:7070", router.clone()),
            ("rt-1:7070", router),
            ("10.0.0.1:7090", local()),
            ("10.0.0.2:7090", local()),
            ("10.0.0.3:7090", local()),
        ];
        let variables = [
            ("PROGRAM", program().to_string_lossy().into_owned()),
            ("CONFIG", path("trued.toml")),
            ("TRUED_HTTP__LISTEN", api),
            ("GIT_CONFIG_NOSYSTEM", "1".to_owned()),
            ("GIT_CONFIG_GLOBAL", "/dev/null".to_owned()),
            ("GIT_TERMINAL_PROMPT", "0".to_owned()),
        ];
        let shell = Self {
            directory: small(directory, "work", 1),
            substitutions: substitutions.map(|(from, to)| (from.to_owned(), to)).into(),
            variables: variables.map(|(name, value)| (name.to_owned(), value)).into(),
        };
        let setting = |line: &String| match line.split_once("://") {
            Some(("url = \"postgres", _)) => format!("url = \"{database}\""),
            _ => shell.substitute(line),
        };
        let settings: Vec<_> = guide_lines("toml").iter().map(setting).collect();
        std::fs::write(path("trued.toml"), settings.join("\n")).expect("write configuration");
        shell
    }

    fn substitute(&self, text: &str) -> String {
        self.substitutions.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-uc", &format!("{PRELUDE}\n{}", self.substitute(line))]);
        command.env_remove("TRUED_URL").env_remove("TRUED_TOKEN").envs(&self.variables);
        command.current_dir(&self.directory);
        command
    }

    /// Returns the stdout of a command that succeeds, or the stderr of one that fails.
    fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().expect("run bash");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn start(&self, line: &str) -> Process {
        let mut process = Process::start(&mut self.command(line));
        process.wait_until_ready(secs(120));
        process
    }

    /// Calls the API with the admin token of `trued init`.
    fn api(&self, arguments: &str) -> Value {
        let line = format!(
            "TRUED_TOKEN=$ADMIN_TOKEN trued --url http://127.0.0.1:7080 {arguments} -o json"
        );
        serde_json::from_str(&self.run(&line).expect(arguments)).expect("JSON")
    }

    fn join_token(&self, role: &str) -> Value {
        let listed = self.api("token list --kind join");
        let mut all = listed["tokens"].as_array().expect("join tokens").iter();
        all.find(|token| token["scope"]["role"] == role).expect("no token for the role").clone()
    }
}

#[test]
#[ignore = "runs with --full"]
fn deployment_guide_reaches_an_authenticated_push() {
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().expect("create directory");
    let database = TestDatabase::postgres(&server, "deploy_guide");
    let mut shell = Shell::new(directory.path(), &database.url);
    // Writing the configuration counts as a command.
    let mut processes = Vec::new();
    let mut other_commands = 1;
    for line in guide_lines("sh") {
        let runs = |command: &&str| line.contains(&format!("trued {command} "));
        if ["serve", "worker", "router", "agent"].iter().any(runs) {
            processes.push(shell.start(&line));
            continue;
        }
        other_commands += 1;
        if line.starts_with("trued init ") {
            for printed in shell.run(&line).expect("init").lines() {
                let (name, token) = printed.split_once('=').expect("not a variable");
                shell.variables.insert(name.to_owned(), token.to_owned());
            }
            assert_eq!(shell.run(&line), Ok(String::new()), "a second run prints no tokens");
        } else if line.contains("trued migrate ") {
            // The URL of the tests names a superuser, with its password.
            let (_, command) = line.split_once(' ').expect("no password file");
            let (command, _) = command.split_once('\'').expect("no URL");
            let printed = shell.run(&format!("{command} '{}'", database.url)).expect("migrate");
            assert!(printed.contains("can read only the published tables"), "{printed}");
        } else if line.contains(" --kind git ") {
            let token = shell.run(&line).expect("create Git token");
            shell.variables.insert("GIT_TOKEN".to_owned(), token);
        } else {
            assert!(line.starts_with("git push "), "unexpected command in the guide: {line}");
            // The guide says to repeat the push until the fileservers are up.
            let logs = || processes.iter().map(Process::logs).collect::<String>();
            wait_until_with_diagnostics(&line, secs(120), || shell.run(&line).map(drop), logs);
        }
    }
    assert_eq!(processes.len(), 6);
    assert!(other_commands <= 5, "{other_commands} commands besides the processes");

    shell.run("git clone http://alice:$GIT_TOKEN@rt-1:7070/demo.git -b main copy").expect("clone");
    assert_eq!(shell.run("git -C copy rev-parse HEAD"), shell.run("git rev-parse HEAD"));
    shell.run("git push http://rt-1:7070/demo.git HEAD:refs/heads/other").unwrap_err();
    let stranger = shell.run("trued --url http://127.0.0.1:7080 token create mine --role admin");
    assert!(stranger.unwrap_err().contains("authentication required"));
    let goals = shell.api("goal list");
    assert_eq!(goals["goals"].as_array().expect("goals").len(), trued_goals::builtin::FILES.len());
    shell
        .run("trued goal check --fixtures racks-differ")
        .expect("the goal and its fixture are built in");

    let holders = shell.run("cd /var/lib/trued && cmp */recovery.key && echo */recovery.key");
    assert_eq!(holders.as_deref(), Ok("controller/recovery.key worker/recovery.key"));

    assert_bad_tokens_are_refused(&shell);
    let same_root = "TRUED_JOIN_TOKEN=$AGENT_TOKEN trued agent --join https://ctl-1:7081 \
         --name fs-4 --listen 127.0.0.1:0 --agent-url https://fs-4:7090 \
         --credentials /var/lib/trued/fs-4.json --root /srv/trued/fs-1";
    let refusal = shell.run(same_root).unwrap_err();
    assert!(refusal.contains("it belongs to fileserver fs-1"), "{refusal}");
    assert_eq!(shell.join_token("agent")["uses"], 3);
    assert_joining_again_takes_no_use(&shell, &directory.path().join("lib"));
    let serve = "TRUED_JOIN_TOKEN=$CONTROLLER_TOKEN TRUED_JOIN__LISTEN= trued serve --name ctl-2 \
         --listen 127.0.0.1:0 --join https://ctl-1:7081 --credentials /var/lib/trued/ctl-2.json";
    processes.push(shell.start(serve));
    assert_eq!(shell.join_token("controller")["uses"], 1);

    // The fourth process is the agent of fs-1.
    drop(processes.remove(3));
    assert_disks_are_replaced(&mut shell, directory.path());
}

/// Follows "Replace a disk" for the stopped fs-1: first with credentials that were on the lost
/// disk, and then with credentials that survive it.
fn assert_disks_are_replaced(shell: &mut Shell, directory: &Path) {
    let remove = |lost: &str, suffix: &str| {
        std::fs::rename(directory.join(lost), directory.join(format!("{lost}.{suffix}")))
            .expect("remove the disk");
    };
    let agent = guide_lines("sh").into_iter().find(|line| line.contains("--name fs-1 "));
    let agent = agent.expect("the guide starts no fs-1");
    remove("srv/fs-1", "first");
    remove("lib/fs-1", "first");
    let refusal = shell.run(&agent).unwrap_err();
    assert!(refusal.contains("--fileserver fs-1"), "{refusal}");
    assert_token_rebuilds_the_replica(shell, directory, &agent, "disk-1");
    remove("srv/fs-1", "second");
    assert_token_rebuilds_the_replica(shell, directory, &agent, "disk-2");

    // The spent token does not accept a disk that is unmounted later.
    remove("srv/fs-1", "unmounted");
    let process = shell.start(&agent);
    let reported = || {
        let accept = "trued --url http://127.0.0.1:7080 fileserver accept-empty fs-1 --dry-run";
        shell.run(&format!("TRUED_TOKEN=$ADMIN_TOKEN {accept}")).map(drop)
    };
    wait_until_with_diagnostics("the root has changed", secs(120), reported, || process.logs());
    assert!(process.logs().contains("has no uses left"), "{}", process.logs());
}

fn assert_token_rebuilds_the_replica(shell: &mut Shell, directory: &Path, agent: &str, name: &str) {
    let created = shell.api(&format!("token create {name} --kind join --fileserver fs-1 --yes"));
    let token = created["token"].as_str().expect("token");
    shell.variables.insert("AGENT_TOKEN".to_owned(), token.to_owned());
    let process = shell.start(agent);

    let head = shell.run("git rev-parse HEAD");
    let id = shell.api("repo show demo")["id"].as_i64().expect("repository ID");
    let replica = directory.join("srv/fs-1").join(replica_path(id));
    let rebuilt = || {
        let found = shell.run(&format!("git --git-dir {} rev-parse main", replica.display()));
        if found == head { Ok(()) } else { Err(format!("{found:?}")) }
    };
    wait_until_with_diagnostics("the replica is rebuilt", secs(180), rebuilt, || process.logs());
}

fn assert_bad_tokens_are_refused(shell: &Shell) {
    let expiring = shell.api("token create zz-short --kind join --role worker --for 1s");
    wait_until("the token has expired", secs(30), || {
        let now = shell.api("token list --kind join")["now"].as_i64();
        if now > expiring["expires_at"].as_i64() { Ok(()) } else { Err(format!("{now:?}")) }
    });
    let valid = &shell.variables["WORKER_TOKEN"];
    let changed_at = |at: usize| {
        let other = if valid[at..].starts_with('A') { "B" } else { "A" };
        format!("{}{other}{}", &valid[..at], &valid[at + 1..])
    };
    for (token, expected) in [
        (expiring["token"].as_str().expect("token"), "join token zz-short has expired"),
        (changed_at(20).as_str(), "the join token is not known to this fleet"),
        (changed_at(valid.len() - 10).as_str(), "does not pin the key of the server"),
        ("$AGENT_TOKEN", "is for role agent, not worker"),
        ("$ADMIN_TOKEN", "the join token is malformed"),
        ("", "no join token was given"),
    ] {
        let line = format!(
            "TRUED_JOIN_TOKEN={token} trued worker --join https://ctl-1:7081 --name refused \
             --credentials /var/lib/trued/refused.json"
        );
        let mut worker = Process::start(&mut shell.command(&line));
        assert_eq!(worker.wait_for_exit(secs(60)), Some(2), "{}", worker.logs());
        wait_until(expected, secs(30), || {
            let logs = worker.logs();
            if logs.contains(expected) { Ok(()) } else { Err(logs) }
        });
    }
}

/// Repeats the worker's join as after a lost response, then restarts it with a useless token.
fn assert_joining_again_takes_no_use(shell: &Shell, state: &Path) {
    let read = |name: &str| -> Value {
        let path = state.join(name);
        assert_eq!(path.metadata().expect("metadata").permissions().mode() & 0o777, 0o600);
        serde_json::from_slice(&std::fs::read(path).expect("read credentials")).expect("JSON")
    };
    let first = read("worker/credentials.json");
    let pending = state.join("again.json.joining");
    let key = first["secret_key"].as_str();
    std::fs::write(&pending, key.expect("secret key")).expect("write key");
    std::fs::write(state.join("token"), &shell.variables["WORKER_TOKEN"]).expect("write token");
    let worker = "trued worker --join https://ctl-1:7081 --credentials /var/lib/trued/again.json \
         --join-token-file /var/lib/trued/token";
    drop(shell.start(worker));
    assert_eq!(read("again.json")["component"], first["component"]);
    assert!(!pending.exists());
    std::fs::remove_file(state.join("token")).expect("remove token");
    let renamed = shell.start(&format!("{worker} --name other"));
    wait_until("the worker warns about --name", secs(30), || {
        let logs = renamed.logs();
        if logs.contains("--name is ignored") { Ok(()) } else { Err(logs) }
    });
    drop(renamed);
    assert_eq!(shell.join_token("worker")["uses"], 1);
}
