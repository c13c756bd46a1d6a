//! Disaster drills. A fleet with every kind of policy and repository metadata loses its database,
//! or everything but its backup store, and must return as it was.

use crate::lfs;
use crate::router::clone_url;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tempfile::TempDir;
use trued_testkit::description::wait_for_description;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds, output_text};
use trued_testkit::goals::run_confirmed;
use trued_testkit::http::http_client;
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::s3::S3Server;
use trued_testkit::source::{references, small};
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, skip, wait_until_with_diagnostics};

type Environment = Vec<(&'static str, String)>;

/// Unlabelled fileservers satisfy this rule, unless their labels count as unknown.
const NOT_IN_US: &str = "-- kind: strict-placement
SELECT repository_id, fileserver_id
  FROM placements
 WHERE repository_id IN (SELECT repository_id FROM repository_labels WHERE key = 'residency')
   AND fileserver_id IN (SELECT fileserver_id FROM fileserver_labels
                          WHERE key = 'region' AND value = 'us');";

const ONLY_IN_EU: &str = "-- kind: strict-placement
SELECT repository_id, fileserver_id
  FROM placements
 WHERE owner = 'eu'
   AND fileserver_id NOT IN (SELECT fileserver_id FROM fileserver_labels
                              WHERE key = 'region' AND value = 'eu');";

const STRICTLY_PLACED: [&str; 3] = ["shop", "ann/shop", "eu/empty"];

/// What no command shows in full.
const QUERIES: [&str; 6] = [
    "SELECT name || ' ' || repository_id
       FROM former_names
      WHERE repository_id IN (SELECT id FROM repositories WHERE removed_at IS NULL)",
    "SELECT repository_id || ' ' || credentials FROM mirror_credentials",
    "SELECT repository_id || ' ' || url || ' ' || refs || ' ' || interval_ms FROM mirrors",
    "SELECT repository_id || ' ' || oid FROM lfs_objects WHERE state LIKE 'purg%'",
    "SELECT name FROM repositories WHERE head_pinned",
    "SELECT json_array(kind, target, effect, author, reason, since, until) FROM exceptions",
];

/// What outlives a fleet: a client's clone, a mirror's upstream, and what they have seen.
struct Witness {
    directory: TempDir,
    _upstream: HttpBackend,
    clone: PathBuf,
    purged_commit: String,
    strict_ids: Vec<String>,
}

#[test]
#[ignore = "runs with --full"]
fn policy_and_metadata_survive_the_loss_of_the_database() {
    if !lfs::require_git_lfs() {
        return;
    }
    let store = tempfile::tempdir().unwrap();
    let mut up = start(&directory_store(&store), None);
    let witness = furnish(&up);
    let fileservers = "SELECT json_array(f.name, f.weight, k.name, k.zone, l.key, l.value)
                         FROM fileservers f
                         JOIN racks k ON k.id = f.rack_id
                         JOIN fileserver_labels l ON l.fileserver_id = f.id";
    let expected = export(&up);
    let expected_fileservers = select(&up, fileservers);

    lose_database(&mut up);
    run(&up, "inventory rebuild");
    up.launch();
    witness.watch(&up, "fs-3", || {
        assert_same(&export(&up), &expected);
        assert_eq!(select(&up, fileservers), expected_fileservers);
        witness.assert_recovered(&up);
    });
}

#[test]
#[ignore = "runs with --full"]
fn policy_and_metadata_survive_in_a_backup_directory() {
    if lfs::require_git_lfs() {
        lose_all_but_the_store(&directory_store(&tempfile::tempdir().unwrap()));
    }
}

#[test]
#[ignore = "runs with --full"]
fn policy_and_metadata_survive_in_s3() {
    if !lfs::require_git_lfs() {
        return;
    }
    let Some(server) = S3Server::start() else { return skip("needs curl, and minio or weed") };
    let mut environment = server.environment.clone();
    environment.push(("TRUED_BACKUP__URL", "s3://trued/backup".to_owned()));
    lose_all_but_the_store(&environment);
}

fn lose_all_but_the_store(environment: &Environment) {
    let old = start(environment, None);
    let witness = furnish(&old);
    let expected = export(&old);
    let key = fs::read(old.data().join("recovery.key")).unwrap();
    drop(old);

    // The new fileservers have the old names, but other regions.
    let new = start(environment, Some(&key));
    let assert_waiting = || {
        let output = refused(&new, "backup restore --all", "trued fileserver label");
        assert!(output.contains("ann/shop: it waits for its parent"), "{output}");
        for name in STRICTLY_PLACED {
            assert!(output.contains(&format!("{name}: it waits")), "{output}");
        }
    };
    assert_waiting();
    witness.watch(&new, "fs-1", || {
        let push = git_client(&witness.clone, &["push", &url(&new, "shop"), "main"]);
        assert_fails(&push, "being recovered");
        run(&new, "fileserver label fs-2 region=eu");
        assert_waiting();
        run(&new, "fileserver label fs-3 region=eu");
        refused(&new, "backup restore --all", "missing on fs-1");
        run(&new, "fileserver label fs-1 region=us");
        run(&new, "backup restore --all");
        assert_same(&export(&new), &expected);
        witness.assert_recovered(&new);

        // A rerun undoes nothing that has happened since.
        run(&new, "repo rename ann/shop bob/shop");
        run(&new, "branch-rule set later --branch later");
        let changed = export(&new);
        run(&new, "backup restore --all");
        assert_same(&export(&new), &changed);
    });
}

#[test]
#[ignore = "runs with --full"]
fn restore_fails_closed_without_a_policy_or_a_point_after_a_purge() {
    let store = tempfile::tempdir().unwrap();
    let old = start(&directory_store(&store), None);
    back_up_promptly(&old);
    let source = small(&old.sources(), "site", 2);
    run(&old, &format!("repo import {}", source.display()));
    settle(&old);
    old.policy().set_goal("backups-current", &["mode=observe"]);
    run(&old, "repo label site tier=new");
    run(&old, "backup restore site --name labelled");
    assert_eq!(old.json(&["repo", "show", "labelled"])["labels"], json!({ "tier": "new" }));
    run(&old, "repo remove labelled --yes --reason test");
    git_client_ok(&source, &["push", "-f", &clone_url(&old, "site"), "main~:refs/heads/main"]);
    run(&old, "repo purge-unreachable site --yes --reason leak");
    refused(&old, "backup restore site --name copy", "predates a purge");
    old.policy().unset(&["goals.backups-current.mode"]);
    run(&old, "repo label site tier=prod");
    settle(&old);
    wait_for_policy(&old, "backups-current");
    let fleet = old.json(&["status"])["fleet_id"].as_str().unwrap().to_owned();
    let points = old.json(&["backup", "list", "site"]);
    let key = fs::read(old.data().join("recovery.key")).unwrap();
    drop(old);

    // As if the fleet was lost before it could write the point that follows the purge.
    for file in find(store.path(), "*-v2.*") {
        fs::remove_file(file).unwrap();
    }
    fs::remove_file(store.path().join(format!("backups/{fleet}/description"))).unwrap();
    let new = start(&directory_store(&store), Some(&key));
    refused(&new, "backup restore --all", "--keep-policy");
    refused(&new, "backup restore --all --keep-policy", "predates a purge");
    refused(&new, "backup restore site --fall-back", "predates a purge");
    assert_eq!(new.json(&["repo", "list"])["repositories"], json!([]));

    let first = points["points"][0]["point"].as_str().unwrap();
    run(&new, &format!("backup restore site --point {first}"));
    assert_eq!(new.json(&["repo", "show", "site"])["labels"], json!({ "tier": "prod" }));
}

#[test]
#[ignore = "runs with --full"]
fn fork_waits_for_a_parent_that_a_strict_rule_reads_and_follows_its_new_id() {
    let store = tempfile::tempdir().unwrap();
    let old = start(&directory_store(&store), None);
    back_up_promptly(&old);
    run(&old, "repo create site");
    run(&old, "repo fork site fork");
    settle(&old);
    let key = fs::read(old.data().join("recovery.key")).unwrap();
    drop(old);

    let new = start(&directory_store(&store), Some(&key));
    let rule = "-- kind: strict-placement
                SELECT repository_id, fileserver_id
                  FROM placements
                 WHERE fileserver = 'fs-1'
                   AND parent_id IN (SELECT id FROM repositories WHERE name = 'site');";
    new.policy().install(&[("goals/forks-avoid-one.sql", rule)]);
    refused(&new, "backup restore fork", "reads its parent");
    run(&new, "backup restore site");
    run(&new, "backup restore fork");
    assert!(new.replicas("fork").iter().all(|replica| replica.fileserver != "fs-1"));
}

#[test]
#[ignore = "runs with --full"]
fn fleet_without_its_policy_serves_only_reads() {
    if !lfs::require_git_lfs() || !require_openssh() {
        return;
    }
    let mut up = start(&Vec::new(), None);
    let source = lfs::init(&up.sources());
    lfs::commit(&source, "first.bin", b"first");
    run(&up, "repo create site");
    lfs::git(&source, &["push", &clone_url(&up, "site"), "main"]);
    let first = git(&source, &["rev-parse", "HEAD"]);
    lfs::commit(&source, "second.bin", b"second");
    wait_for_no_rows(&up, "SELECT 'a record' FROM due_records");
    lose_database(&mut up);
    for description in find(&up.data(), "policy.json") {
        fs::remove_file(description).unwrap();
    }
    assert_eq!(up.run(&["inventory", "rebuild"]).status.code(), Some(3));
    up.launch();

    let why = "being recovered";
    let site = clone_url(&up, "site");
    lfs::git(&up.sources(), &["clone", &site, "clone"]);
    lfs::assert_content(&up.sources().join("clone/first.bin"), b"first");
    let client = SshClient::generate(&up.sources(), "ann");
    up.run_ok(&["ssh-key", "add", "ann", &client.public_key(), "--write", "site"]);
    let ssh = format!("core.sshCommand={}", client.command_line());
    let ssh_url = up.json(&["repo", "show", "site"])["ssh_url"].as_str().unwrap().to_owned();
    for remote in [&site, &ssh_url, &site.replace("/site", "/new")] {
        let push = ["-c", &ssh, "push", "--no-verify", remote, "main"];
        assert_fails(&git_client(&source, &push), why);
    }
    assert_fails(&lfs::try_git(&source, &["lfs", "push", &site, "main"]), why);
    let router = site.rsplit_once('/').unwrap().0;
    let response = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let request = http_client().post(format!("{router}/api/v3/repos/@/site/git/refs"));
        let request = request.json(&json!({ "ref": "refs/heads/new", "sha": first }));
        request.send().await.unwrap().text().await.unwrap()
    });
    assert!(response.contains(why), "{response}");
    let token = up.json(&["token", "create", "owner", "--kind", "git", "--admin", "site"]);
    let response = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let request = http_client().delete(format!("{router}/api/v3/repos/@/site"));
        let request = request.bearer_auth(token["token"].as_str().unwrap());
        request.send().await.unwrap().text().await.unwrap()
    });
    assert!(response.contains(why), "{response}");
    for command in [
        "repo create new",
        "repo fork site new",
        "repo rename site new",
        "repo label site region=us",
        "repo set site --replicas 4",
        "repo remove site --yes --reason test",
        "repo purge-unreachable site --yes --reason test",
        "mirror add new https://example.org/new --object-format sha1",
        &format!("repo import {}", source.display()),
    ] {
        refused(&up, command, why);
    }
    refused(&up, "goal approve --breaker rebuilt --reason test", "cannot be approved");

    run_confirmed(&["apply", "--builtin", "--yes", "--reason", "test"], |line| up.run(line));
    lfs::git(&source, &["push", &site, "main"]);
}

/// Gives the fleet every kind of policy and metadata, and waits until all of it is saved.
fn furnish(up: &LocalFleet) -> Witness {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    run(up, "fileserver label fs-1 fs-2 region=eu");
    run(up, "fileserver label fs-3 region=us");
    run(up, "fileserver set fs-2 --weight 50");
    run(up, "fileserver set rack-1 rack-2 rack-3 --zone north");
    back_up_promptly(up);
    up.policy().set(&["replication.default=2", "limits.resync.in_flight=7"]);
    up.policy().set(&["routing.rules=/read => /any"]);
    let repair = trued_testkit::goals::builtin("repairs/trim.toml") + "# Ours.\n";
    up.policy().install(&[
        ("goals/not-in-us.sql", NOT_IN_US),
        ("goals/only-in-eu.sql", ONLY_IN_EU),
        ("repairs/trim.toml", &repair),
    ]);
    run(up, "exception pause removals-finish --reason legal");
    run(up, "exception mute HEADROOM_LOW --for 1d --reason known");
    run(up, "exception limit re-replicate.per_fileserver 8 --for 4h --reason slow");
    run(up, "branch-rule set main --label tier=prod --branch main");

    let clone = lfs::init(root);
    run(up, "repo create store --label residency=eu");
    let remote = clone_url(up, "store");
    lfs::commit(&clone, "first.bin", b"first");
    lfs::commit(&clone, "second.bin", b"second");
    lfs::commit(&clone, "secret.bin", b"secret");
    let purged_commit = git(&clone, &["rev-parse", "HEAD"]);
    lfs::git(&clone, &["push", &remote, "main", "main~:refs/heads/release"]);
    for name in ["gone", "eu/empty", "public"] {
        run(up, &format!("repo create {name}"));
    }
    run(up, "exception quota repository public 100 --for 1d --reason last-change");
    small(root, "upstream", 1);
    let upstream = HttpBackend::start(root);
    let token = root.join("token");
    fs::write(&token, "password").unwrap();
    let options = format!("--pull-interval 1h --source-token-file {}", token.display());
    run(up, &format!("mirror add mirror {}/upstream {options}", upstream.url));
    wait_for_no_rows(up, "SELECT url FROM mirrors WHERE pulled_at IS NULL");
    settle(up);

    // The backups now contain what is purged, and lack the later metadata.
    lfs::git(&clone, &["reset", "--hard", "HEAD~"]);
    lfs::git(&clone, &["push", "--force", &remote, "main"]);
    run(up, "repo purge-unreachable store --yes --reason leak --wait");
    run(up, &format!("repo purge-lfs store {} --yes --reason leak", secret_oid()));
    run(up, "repo set store --head release --reason test");
    run(up, "repo set eu/empty --head trunk --reason test");
    run(up, "repo set public --head main --reason test");
    run(up, "repo rename store shop");
    run(up, "repo fork shop ann/shop");
    run(up, "repo remove gone --yes --reason test");
    settle(up);
    run(up, "repo label shop tier=prod");
    run(up, "repo set public --replicas 3");
    settle(up);
    wait_for_policy(up, "last-change");

    let id_of = |name| up.json(&["repo", "show", name])["id"].to_string();
    let strict_ids = STRICTLY_PLACED.map(id_of).to_vec();
    Witness { directory, _upstream: upstream, clone, purged_commit, strict_ids }
}

impl Witness {
    /// Checks placement and tries to rewind `main` before, during and after `recover`.
    fn watch(&self, up: &LocalFleet, forbidden: &str, recover: impl FnOnce()) {
        let Self { clone, strict_ids, purged_commit, .. } = self;
        let data = up.data();
        let root = data.join("fileservers").join(forbidden);
        let shop = url(up, "shop");
        let check = || {
            for id in strict_ids {
                // A purge leaves its fence and its lock on every fileserver.
                let mut found = find(&root, &format!("*{id}*"));
                found.retain(|path| !path.starts_with(root.join("journal")));
                found.retain(|path| !path.ends_with(format!("{id}.lock")));
                assert_eq!(found, Vec::<PathBuf>::new());
            }
            let rewind = ["push", "--no-verify", "--force", &shop, "main~:refs/heads/main"];
            assert!(!git_client(clone, &rewind).status.success(), "main was rewound");
            for replica in find(&data, &format!("{}.git", strict_ids[0])) {
                assert!(!git_succeeds(&replica, &["cat-file", "-e", purged_commit]));
            }
        };
        check();
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                let pause = Duration::from_millis(200);
                while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    check();
                }
            });
            recover();
        });
        check();
        assert_eq!(find(&data, &format!("{}.git", strict_ids[0])).len(), 2);
    }

    /// Checks that the recovered policy and metadata take effect, and approves the recovery.
    fn assert_recovered(&self, up: &LocalFleet) {
        let root = self.directory.path();
        lfs::git(root, &["clone", &url(up, "store"), "by-former-name"]);
        lfs::assert_content(&root.join("by-former-name/second.bin"), b"second");
        let push = |name, refspec| {
            git_client(&self.clone, &["push", "--no-verify", &url(up, name), refspec])
        };
        assert_fails(&push("shop", "+main~:refs/heads/main"), "rule");
        assert_fails(&push("mirror", "main:refs/heads/new"), "read-only mirror");
        assert!(push("shop", "main:refs/heads/new").status.success());
        // These pushes upload no LFS objects, so a new repository gets a commit without pointers.
        let empty = git(&self.clone, &["hash-object", "-w", "-t", "tree", "/dev/null"]);
        let commit = git(&self.clone, &["commit-tree", "-m", "empty", &empty]);
        git(&self.clone, &["branch", "--force", "plain", &commit]);
        assert!(push("created", "plain:main").status.success());
        let upload = ["lfs", "push", "--object-id", &url(up, "shop"), &secret_oid()];
        lfs::try_git(&self.clone, &upload);
        assert_eq!(find(&up.data(), &secret_oid()), Vec::<PathBuf>::new());

        let codes = || up.json(&["status"])["health"]["codes"].to_string();
        assert!(codes().contains("GOALS_UNCONFIRMED"), "{}", codes());
        run(up, "goal approve --breaker recovered --reason reviewed");
        let is_over = || if codes().contains("GOALS_UNCONFIRMED") { Err(codes()) } else { Ok(()) };
        wait_until_with_diagnostics("the hold ends", secs(60), is_over, || up.logs());
    }
}

/// Returns the policy and the metadata of all repositories.
fn export(up: &LocalFleet) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    let directory = tempfile::tempdir().unwrap();
    run(up, &format!("policy export {}", directory.path().display()));
    for file in find(directory.path(), "*").iter().filter(|path| path.is_file()) {
        let name = file.strip_prefix(directory.path()).unwrap().display().to_string();
        all.insert(name, json!(fs::read_to_string(file).unwrap()));
    }
    all.insert("branch rules".to_owned(), up.json(&["branch-rule", "list"])["rules"].clone());
    for query in QUERIES {
        let rows = select(up, query);
        assert!(!rows.is_empty(), "{query}");
        all.insert(query.to_owned(), json!(rows));
    }
    for listed in up.json(&["repo", "list"])["repositories"].as_array().unwrap() {
        let name = listed["name"].as_str().unwrap();
        let shown = up.json(&["repo", "show", name]);
        for field in ["id", "created_at", "labels", "replication_factor", "parent"] {
            all.insert(format!("{field} of {name}"), shown[field].clone());
        }
        let replicas = trued_testkit::up::replicas(&shown);
        let replica = replicas.iter().find(|replica| replica.in_sync).unwrap();
        all.insert(format!("refs of {name}"), json!(references(&replica.path)));
    }
    all
}

#[track_caller]
fn assert_same(found: &BTreeMap<String, Value>, expected: &BTreeMap<String, Value>) {
    for key in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(key), expected.get(key), "{key}");
    }
}

fn directory_store(store: &TempDir) -> Environment {
    vec![("TRUED_BACKUP__URL", store.path().display().to_string())]
}

fn start(environment: &Environment, recovery_key: Option<&[u8]>) -> LocalFleet {
    // Evaluating every goal frequently would dominate the CPU time.
    let mut up = LocalFleet::idle(&["--fileservers", "3", "--schedule", "0 0 0 1 1 *"]);
    up.environment.clone_from(environment);
    up.environment.push(("TRUED_ROUTER__AUTO_CREATE", "true".to_owned()));
    if let Some(key) = recovery_key {
        fs::create_dir_all(up.data()).unwrap();
        fs::write(up.data().join("recovery.key"), key).unwrap();
    }
    up.launch();
    up
}

fn back_up_promptly(up: &LocalFleet) {
    up.policy().set_goal("backups-current", &["schedule=* * * * * *", "param.delay=1s"]);
}

fn lose_database(up: &mut LocalFleet) {
    up.process().signal("TERM");
    up.process().wait_for_exit(secs(30));
    for file in find(&up.data(), "trued.db*") {
        fs::remove_file(file).unwrap();
    }
}

/// Waits until the fileservers and the backup store have every change.
fn settle(up: &LocalFleet) {
    wait_for_no_rows(up, "SELECT 'a record' FROM due_records");
    wait_for_no_rows(up, "SELECT name FROM repositories WHERE backup_due_since IS NOT NULL");
    wait_for_no_rows(up, "SELECT name FROM tombstones WHERE backup_due_since IS NOT NULL");
}

/// Waits until a fileserver and the backup store have a description that contains `text`.
fn wait_for_policy(up: &LocalFleet, text: &str) {
    wait_for_description(&up.data().join("fileservers/fs-1"), text);
    let fleet = up.json(&["status"])["fleet_id"].as_str().unwrap().to_owned();
    let key = format!("backups/{fleet}/description");
    let variables: BTreeMap<_, _> = up.environment.iter().cloned().collect();
    let read = || {
        let Some(endpoint) = variables.get("AWS_ENDPOINT") else {
            let path = Path::new(&variables["TRUED_BACKUP__URL"]).join(&key);
            return fs::read_to_string(path).unwrap_or_default();
        };
        let user = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| &*variables[name]);
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user.join(":")]);
        output_text(&curl.arg(format!("{endpoint}/trued/backup/{key}")).output().unwrap())
    };
    let check = || if read().contains(text) { Ok(()) } else { Err(read()) };
    wait_until_with_diagnostics("the store has the policy", secs(120), check, || up.logs());
}

pub fn wait_for_no_rows(up: &LocalFleet, query: &'static str) {
    let check = || select(up, query).pop().map_or(Ok(()), Err);
    wait_until_with_diagnostics(query, secs(120), check, || up.logs());
}

/// Returns the sorted values of a query's only column.
pub fn select(up: &LocalFleet, query: &'static str) -> Vec<String> {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let url = up.database_url();
        let db = trued_db::Database::open(&url).await.unwrap();
        let mut rows: Vec<String> = trued_db::testing::read(&db, query).scalars().await.unwrap();
        db.close().await;
        rows.sort();
        rows
    })
}

fn find(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let output = Command::new("find").arg(directory).args(["-name", pattern]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).lines().map(PathBuf::from).collect()
}

/// Returns the URL of a repository that need not exist.
fn url(up: &LocalFleet, name: &str) -> String {
    clone_url(up, "public").replace("public", name)
}

fn secret_oid() -> String {
    trued_object_store::Digest::of(b"secret").sha256.to_string()
}

#[track_caller]
fn run(up: &LocalFleet, command: &str) {
    up.run_ok(&command.split(' ').collect::<Vec<_>>());
}

#[track_caller]
fn refused(up: &LocalFleet, command: &str, why: &str) -> String {
    let output = up.run(&command.split(' ').collect::<Vec<_>>());
    assert_fails(&output, why);
    output_text(&output)
}

#[track_caller]
fn assert_fails(output: &Output, why: &str) {
    let text = output_text(output);
    assert!(!output.status.success() && text.contains(why), "expected {why:?} in: {text}");
}
