//! trued in front of a forge. Each step is a function in `forge/` with a fleet of its own.

use std::process::Command;
use trued_testkit::git::{isolate, output_text};
use trued_testkit::port::free_port;
use trued_testkit::process::program;
use trued_testkit::ssh::require_openssh;
use trued_testkit::{is_full_run, skip};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/forge");

fn run(module: &str, function: &str) {
    run_with_database(module, function, "");
}

fn run_with_database(module: &str, function: &str, database: &str) {
    let directory = tempfile::tempdir().unwrap();
    let ports = [0; 4].map(|_| free_port().to_string()).join(" ");
    let call = format!(
        "import sys; sys.path.insert(0, sys.argv[1]); import {module}; {module}.{function}()"
    );
    let output = isolate(&mut Command::new("python3"))
        .args(["-B", "-c", &call, SCRIPTS])
        .current_dir(directory.path())
        .env("PROGRAM", program())
        .env("PORTS", ports)
        .env("DATABASE", database)
        .env("FETCHES", if is_full_run() { "50" } else { "2" })
        .env("no_proxy", "*")
        .env_remove("TRUED_TOKEN")
        .output()
        .expect("run python");
    let log = std::fs::read_to_string(directory.path().join("up.log")).unwrap_or_default();
    assert!(output.status.success(), "{log}\n{}", output_text(&output));
    print!("{}", output_text(&output));
}

#[test]
#[ignore = "runs with --full"]
fn read_of_a_mirror_waits_for_the_pull_that_it_needs() {
    run("steps", "reads_wait_for_pulls");
}

#[test]
fn nobody_reads_through_a_mirror_what_its_forge_denies() {
    run("steps", "forge_decides_who_reads");
}

#[test]
#[ignore = "runs with --full"]
fn reader_of_a_recreated_upstream_gets_no_old_refs_while_nothing_pulls() {
    run("steps", "old_refs_need_an_earlier_read");
}

#[test]
#[ignore = "runs with --full"]
fn first_fetch_after_an_outage_of_the_forge_is_fresh() {
    run("parity", "fresh_after_an_outage");
}

#[test]
#[ignore = "runs with --full"]
fn first_fetch_after_a_hang_of_the_forge_is_fresh() {
    run("parity", "forge_begins_and_ends_a_hang");
}

#[test]
#[ignore = "runs with --full"]
fn grace_outlasts_a_restart_but_no_denial() {
    run("parity", "grace_outlasts_the_router");
}

#[test]
#[ignore = "runs with --full"]
fn wrong_tokens_cannot_get_trued_banned() {
    run("parity", "nobody_gets_trued_banned");
}

#[test]
#[ignore = "runs with --full"]
fn new_token_waits_behind_wrong_ones_and_health_says_so() {
    run("parity", "new_token_waits_for_its_turn");
}

#[test]
#[ignore = "runs with --full"]
fn tokens_that_expire_together_cannot_get_trued_banned() {
    run("parity", "many_readers_expire_at_once");
}

#[test]
#[ignore = "runs with --full"]
fn mirrors_with_copies_of_an_expired_token_cannot_get_trued_banned() {
    run("parity", "many_mirrors_share_an_expired_token");
}

#[test]
#[ignore = "runs with --full"]
fn relays_with_expired_tokens_cannot_get_trued_banned() {
    run("parity", "tokens_expire_before_their_relays");
}

#[test]
#[ignore = "runs with --full"]
fn forge_that_hangs_gets_few_logins_and_its_readers_get_grace() {
    run("parity", "forge_rejects_after_the_timeout");
}

#[test]
#[ignore = "runs with --full"]
fn logins_that_a_forge_never_answered_fail_no_read_after_its_return() {
    run("parity", "forge_returns_without_answering");
}

#[test]
#[ignore = "runs with --full"]
fn read_without_grace_waits_out_a_hang_and_delays_no_other() {
    run("parity", "grace_covers_only_some_reads_of_a_token");
}

#[test]
#[ignore = "runs with --full"]
fn health_names_a_repository_that_is_only_ever_relayed() {
    run("parity", "lasting_relays_are_reported");
}

#[test]
#[ignore = "runs with --full"]
fn clients_that_hang_up_cannot_get_trued_banned() {
    run("parity", "clients_leave_before_their_logins_fail");
}

#[test]
fn forge_answers_what_its_mirror_cannot() {
    run("parity", "relays_what_the_mirror_lacks");
}

#[test]
#[ignore = "runs with --full"]
fn project_with_more_submodules_than_the_quota_is_served() {
    run("parity", "many_submodules");
}

#[test]
#[ignore = "runs with --full"]
fn mirrors_follow_spellings_renames_and_deletions() {
    run("parity", "names_follow_the_forge");
}

#[test]
#[ignore = "runs with --full"]
fn prefix_moves_and_becomes_writable() {
    run("parity", "prefix_moves_and_becomes_writable");
}

#[test]
#[ignore = "runs with --full"]
fn webhooks_work_as_forges_send_them() {
    run("parity", "webhooks");
}

#[test]
#[ignore = "runs with --full"]
fn fetch_right_after_a_push_to_the_forge_sees_it() {
    if require_openssh() && crate::lfs::require_git_lfs() {
        run("steps", "every_protocol_is_fresh");
    }
}

#[test]
#[ignore = "runs with --full"]
fn clients_share_pulls_and_cannot_flood_the_forge() {
    run("steps", "load_on_the_forge_is_bounded");
}

#[test]
#[ignore = "runs with --full"]
fn mirrored_prefix_is_reserved_and_survives_the_loss_of_the_database() {
    run("steps", "prefix_is_reserved_and_recovered");
}

#[test]
#[ignore = "runs with --full"]
fn branch_rules_keep_what_the_upstream_rewrites() {
    run("steps", "branch_rules_protect_a_mirror");
}

#[test]
#[ignore = "runs with --full"]
fn hung_forge_delays_reads_once_and_starves_no_other() {
    run("steps", "hung_forge");
}

#[test]
#[ignore = "runs with --full"]
fn guide_puts_trued_in_front_of_gitea() {
    if Command::new("gitea").arg("--version").output().is_err() {
        return skip("gitea is not installed");
    }
    run("gitea", "guide");
}

#[test]
#[ignore = "runs with --full"]
fn reads_through_trued_equal_those_at_gitea() {
    if Command::new("gitea").arg("--version").output().is_err() {
        return skip("gitea is not installed");
    }
    if crate::lfs::require_git_lfs() {
        run("comparison", "compare");
    }
}

#[tokio::test]
#[ignore = "runs with --full"]
async fn read_of_a_mirror_does_not_wait_while_the_database_is_down() {
    let Some(scratch) = trued_db::testing::postgres().await else { return };
    run_with_database("outage", "reads_do_not_wait", scratch.url());
    scratch.close().await;
}
