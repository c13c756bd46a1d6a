//! The content API, signed tokens and branch rules, as their clients see them.
//!
//! Each test starts one fleet and runs several steps against it. A step is a function of a Python
//! module in `content_api/`; `harness.py` there lists the variables that it receives.

mod fixture;
mod javascript;
mod tutorial;

use crate::lfs::require_git_lfs;
use crate::push::wait_for_identical_refs;
use fixture::{Fixture, SCRIPTS, has_python_modules};
use std::path::Path;
use trued_testkit::git::git_command;
use trued_testkit::port::free_port;
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::{is_full_run, skip};

#[test]
#[ignore = "runs with --full"]
fn reads_and_merges_equal_stock_git_and_resist_hostile_requests() {
    let mut fixture = Fixture::start(1, "");
    fixture.step("stock_git", "awkward_sha1_history");
    fixture.step("stock_git", "awkward_sha256_history");
    if has_own_history() {
        fixture.set("CHECKOUT", env!("CARGO_MANIFEST_DIR"));
        // Both counts are below the length of the history, so a new commit changes no input.
        fixture.set("COMMITS", if is_full_run() { "800" } else { "40" });
        fixture.step("stock_git", "own_history");
    }
    fixture.step("hostile", "forbidden_looks_like_missing");
    fixture.step("hostile", "names_are_never_options");
    fixture.step("hostile", "huge_file_is_streamed");
    fixture.step("hostile", "tree_bomb_is_truncated");
    fixture.step("hostile", "small_requests_with_large_results");
    fixture.step("hostile", "slow_patch_is_refused");
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn writes_are_ordinary_pushes_through_any_router() {
    let port = free_port();
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "s3cret\n").unwrap();
    let webhook = format!(
        "[webhooks.ci]\nurl = \"http://127.0.0.1:{port}/\"\nsecret_file = \"{}\"\n\
         events = [\"push\"]\n",
        secret.path().display()
    );
    let mut fixture = Fixture::start(2, &webhook);
    fixture.set("WEBHOOK_PORT", &port.to_string());
    // Comes first, because events that nobody received would delay later ones.
    fixture.step("writes", "hook_log_events_and_undo");
    fixture.step("writes", "concurrent_commits");
    fixture.step("writes", "no_precondition_is_ignored");
    fixture.step("inputs", "no_write_ignores_input");
    fixture.step("inputs", "full_branch_names");
    fixture.step("writes", "paths_and_owners");
    fixture.set("WRITES", if is_full_run() { "200" } else { "40" });
    fixture.step("attributes", "generated_writes_agree_with_stock_git");
    fixture.step("attributes", "changed_attributes_apply_to_existing_files");
    fixture.step("writes", "default_branch");

    fixture.step("rules", "rules_over_http");
    fixture.step("rules", "rules_over_the_api");
    fixture.step("rules", "token_limited_to_refs");
    if require_openssh() {
        let key = SshClient::generate(&fixture.fleet.directory, "ann");
        fixture.fleet.run_ok(&["ssh-key", "add", "ann", &key.public_key(), "--write", "acme/*"]);
        fixture.set("GIT_SSH_COMMAND", &key.command_line());
        fixture.step("rules", "rules_over_ssh");
    }
    if require_git_lfs() {
        fixture.step("rules", "lfs_with_a_signed_token");
    }

    fixture.step("writes", "prepare_failover");
    wait_for_identical_refs(|| fixture.fleet.replicas("acme/failover"), 3);
    fixture.step("writes", "no_request_fails_with_a_dead_fileserver");
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn agents_search_preview_resolve_and_restore_without_a_clone() {
    let mut fixture = Fixture::start(1, "");
    for step in [
        "search",
        "preview_and_resolve",
        "nothing_is_resolved_unseen",
        "restore_move_and_delete",
        "patches",
        "writes_obey_attributes_and_rules",
        "owner_usage",
    ] {
        fixture.step("no_clone", step);
    }
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn keyed_writes_take_effect_once_although_routers_die() {
    let mut fixture = Fixture::start(3, "");
    fixture.step("once", "every_write_is_answered_again");
    fixture.step("once", "keys_belong_to_one_user_and_one_request");
    for point in ["push.quorum-voted", "push.commits-acknowledged"] {
        let file = fixture.fleet.directory.join(point);
        std::fs::write(&file, format!("{point} kill")).unwrap();
        fixture.add_router(&[("TRUED_TEST_POINTS", file.to_str().unwrap())]);
    }
    fixture.step("once", "a_repeat_finishes_the_push_of_a_dead_router");
    fixture.step("once", "twenty_writers_make_one_commit_for_each_key");
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn searches_find_what_ripgrep_finds() {
    if std::process::Command::new("rg").arg("--version").output().is_err() {
        return skip("ripgrep is not installed");
    }
    let mut fixture = Fixture::start(1, "");
    fixture.step("ripgrep", "searches_equal_ripgrep");
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn branches_of_relatives_are_compared_merged_and_copied() {
    let mut fixture = Fixture::start(1, "");
    fixture.step("relatives", "a_forks_branch_is_merged_back");
    fixture.step("relatives", "a_copy_is_an_ordinary_push");
    fixture.step("relatives", "only_readable_commits_of_relatives_are_reached");
    if require_git_lfs() {
        fixture.step("relatives", "lfs_objects_come_along");
    }
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn a_tenant_needs_no_operator() {
    let mut fixture = Fixture::start(1, "");
    for step in [
        "rename_and_undelete",
        "lists_and_descriptions",
        "a_tenant_gets_back_under_its_limit",
        "a_purge_spares_protected_history_and_is_limited",
        "a_rename_leaves_no_rule",
    ] {
        fixture.step("tenant", step);
    }
    fixture.finish();
}

#[test]
fn programs_for_github_get_what_they_rely_on() {
    let mut fixture = Fixture::start(1, "");
    for step in [
        "only_raw_text_has_a_charset",
        "linked_readme_is_followed",
        "one_etag_never_names_two_archives",
        "file_is_written_at_its_own_url",
        "fork_names_its_source",
    ] {
        fixture.step("like_github", step);
    }
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn searches_diffs_previews_and_patches_equal_stock_git_for_random_histories() {
    for (seed, format) in [("1", "sha1"), ("2", "sha256")] {
        let mut fixture = Fixture::start(1, "");
        fixture.set("SEED", seed);
        fixture.set("OBJECT_FORMAT", format);
        fixture.set("ROUNDS", if is_full_run() { "60" } else { "15" });
        fixture.step("generated", "random_history");
        fixture.finish();
    }
}

#[test]
fn forks_reveal_only_what_their_refs_reach() {
    let mut fixture = Fixture::start(1, "");
    fixture.step("forks", "nothing_leaks");
    fixture.step("forks", "forking_needs_both_rights");
    if require_git_lfs() {
        fixture.step("forks", "only_reachable_lfs_objects_come_along");
        fixture.step("attributes", "lfs_files_come_from_their_own_repository");
    }
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn lists_are_whole_and_forks_are_written_like_other_repositories() {
    let mut fixture = Fixture::start(1, "");
    fixture.step("pages", "every_client_gets_whole_lists");
    fixture.step("forks", "the_hook_checks_a_fork");
    fixture.step("forks", "writes_leave_shared_files_alone");
    fixture.finish();
}

#[test]
#[ignore = "runs with --full"]
fn real_clients_work_and_responses_match_githubs_schema() {
    if !has_python_modules("jwt, cryptography") {
        return;
    }
    let mut fixture = Fixture::start(1, "");
    if has_python_modules("github") {
        fixture.step("libraries", "pygithub");
    }
    if has_python_modules("github3") {
        fixture.step("libraries", "github3_py");
    }
    if has_node_package("@modelcontextprotocol/server-github") {
        fixture.step("libraries", "mcp_server");
    }
    if has_node_package("@octokit/rest") {
        fixture.set("OCTOKIT_SCRIPT", &format!("{SCRIPTS}/octokit.mjs"));
        fixture.step("libraries", "octokit");
    }
    if has_node_package("@octokit/openapi") && has_python_modules("githubkit, jsonschema_rs") {
        fixture.step("conformance", "every_route");
        fixture.step("inputs", "githubs_inputs_are_declared_or_refused");
    }
    if has_python_modules("openapi_python_client") {
        fixture.step("openapi_client", "generated_client_calls_every_route");
    }
    javascript::check(&mut fixture);
    fixture.finish();
}

/// Whether this checkout has its whole history. If not, records a skip.
pub fn has_own_history() -> bool {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = git_command(checkout).args(["rev-parse", "--is-shallow-repository"]).output();
    let is_complete = checkout.join(".git").exists() && output.unwrap().stdout == b"false\n";
    if !is_complete {
        skip("the checkout's history is missing or shallow");
    }
    is_complete
}

/// Whether `script/test --all` has installed an npm package. If not, records a skip.
fn has_node_package(name: &str) -> bool {
    let is_installed = std::env::var_os("TRUED_TEST_NODE_PREFIX")
        .is_some_and(|prefix| Path::new(&prefix).join("node_modules").join(name).exists());
    if !is_installed {
        skip(&format!("Node.js or {name} is not installed"));
    }
    is_installed
}
