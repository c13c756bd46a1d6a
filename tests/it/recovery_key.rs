//! A local fleet that loses its recovery key.

use crate::mirrors::{failed_pull, pull};
use crate::router::clone_url;
use trued_testkit::git::{git_client, git_client_ok, output_text};
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::process::trued;
use trued_testkit::source::small;
use trued_testkit::up::{LocalFleet, QUIET_SCHEDULE};
use trued_testkit::{secs, wait_until};

const TOKEN: &str = "token-of-the-upstream";

fn wait_for_code(up: &LocalFleet, raised: bool) {
    wait_until(&format!("RECOVERY_KEY_MISSING is {raised}"), secs(60), || {
        let status = output_text(&up.run(&["status"]));
        if status.contains("RECOVERY_KEY_MISSING") == raised { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn lost_key_is_reported_and_a_mirror_stays_read_only_until_it_has_new_credentials() {
    let mut up = LocalFleet::idle(&["--fileservers", "1", "--schedule", QUIET_SCHEDULE]);
    up.launch();
    up.policy().set(&["replication.default=1", "replication.minimum=1"]);
    let root = up.sources();
    let source = small(&root, "site", 1);
    let backend = HttpBackend::start(&root);
    let upstream = format!("{}/site", backend.url);
    let token_file = root.join("token").display().to_string();
    std::fs::write(&token_file, TOKEN).unwrap();
    up.run_ok(&["mirror", "add", "site", &upstream, "--source-token-file", &token_file]);
    // Changing another setting keeps the credentials.
    up.run_ok(&["mirror", "set", "site", "--pull-interval", "1h"]);
    pull(&up);
    for name in ["trued.db", "trued.db-wal"] {
        let bytes = std::fs::read(up.data().join(name)).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains(TOKEN), "{name}");
    }

    let key_file = up.data().join("recovery.key");
    std::fs::remove_file(&key_file).unwrap();
    wait_for_code(&up, true);
    failed_pull(&up, "cannot unseal the credentials");
    let url = clone_url(&up, "site");
    git_client_ok(&root, &["clone", "-q", &url, "clone"]);
    let pushed = output_text(&git_client(&source, &["push", &url, "HEAD:refs/heads/new"]));
    assert!(pushed.contains("read-only mirror"), "{pushed}");
    let set_token = ["mirror", "set", "site", "--source-token-file", &token_file];
    assert!(output_text(&up.run(&set_token)).contains("cannot seal the credentials"));

    let database = up.database_url();
    let mut init = trued();
    init.args(["init", "--new-recovery-key", "--database-url", &database, "--credentials"]);
    init.arg(up.data().join("keys/controller.json")).env("TRUED_RECOVERY__KEY_FILE", &key_file);
    let printed = output_text(&init.output().unwrap());
    assert!(printed.contains("keep a copy"), "{printed}");
    wait_for_code(&up, false);
    up.run_ok(&set_token);
    pull(&up);
}
