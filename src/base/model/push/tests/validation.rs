//! Tests of command validation.

use super::*;
use crate::push::CommandDecision::{Accept, Reject};
use proptest::prelude::*;

const CLIENT: CommandRules =
    CommandRules { atomic: false, by_server: false, format: ObjectFormat::Sha1 };
const ATOMIC: CommandRules = CommandRules { atomic: true, ..CLIENT };
const SERVER: CommandRules = CommandRules { by_server: true, ..CLIENT };

fn run_decide(existing: &[&str], commands: &[&str], rules: CommandRules) -> PushDecisions {
    let commands: Vec<RefCommand> = commands.iter().map(|text| command(text)).collect();
    decide(&commands, &listing(existing), rules)
}

/// Returns each command's result in git's wording.
fn statuses(existing: &[&str], commands: &[&str], rules: CommandRules) -> Vec<&'static str> {
    let decided = run_decide(existing, commands, rules);
    let messages = decided.decisions.into_iter().map(|decision| match decision {
        Accept => "ok",
        Reject(reason) => reason.message(),
    });
    messages.collect()
}

#[test]
fn validates_each_command_by_its_old_value() {
    let existing = ["main 1", "a 1", "b 1"];
    let commands = ["a 1 2", "b 2 3", "c - 1", "main - 2", "d 1 2", "e 1 -", "f - -"];
    let expected = [
        "ok",
        "incorrect old value provided",
        "ok",
        "reference already exists",
        "reference does not exist",
        "reference does not exist",
        "ok",
    ];
    assert_eq!(statuses(&existing, &commands, CLIENT), expected);
    let effects = run_decide(&existing, &commands, CLIENT).commands;
    assert_eq!(effects, [command("a 1 2"), command("c - 1")]);
}

#[test]
fn atomic_push_is_all_or_nothing() {
    let existing = ["main 1", "a 1"];
    assert_eq!(statuses(&existing, &["a 1 2", "c - 1"], ATOMIC), ["ok", "ok"]);
    let mixed = run_decide(&existing, &["a 2 3", "c - 1"], ATOMIC);
    assert_eq!(mixed.decisions, [Reject(RejectReason::Stale), Reject(RejectReason::Atomic)]);
    assert!(mixed.commands.is_empty());
}

#[test]
fn rejects_invalid_ref_names() {
    let long = format!("{} - 1", "x".repeat(251));
    let commands = [
        "refs/one - 1",
        "HEAD 1 2",
        "a..b - 1",
        "x.lock - 1",
        "refs/heads/ - 1",
        "@{1} - 1",
        &long,
    ];
    let mut expected = vec!["funny refname"; 6];
    expected.push("refname too long");
    assert_eq!(statuses(&["main 1"], &commands, CLIENT), expected);
    assert_eq!(statuses(&[], &["main - 0"], CLIENT), ["invalid new value provided"]);
    assert_eq!(statuses(&[], &["main - ref:other"], CLIENT), ["invalid new value provided"]);
}

#[test]
fn imported_ref_that_no_file_can_hold_is_deletable() {
    let long = "x".repeat(300);
    assert_eq!(statuses(&[&format!("{long} 1")], &[&format!("{long} 1 -")], CLIENT), ["ok"]);
}

#[test]
fn rejects_deleting_current_branch() {
    let existing = ["main 1", "same ref:main"];
    assert_eq!(
        statuses(&existing, &["main 1 -"], CLIENT),
        ["deletion of the current branch prohibited"]
    );
    assert_eq!(
        statuses(&existing, &["same 1 -"], CLIENT),
        ["deletion of the current branch prohibited"]
    );
}

#[test]
fn rejects_directory_file_conflicts() {
    let conflict = "refname conflict";
    assert_eq!(statuses(&["a 1"], &["a/b - 1"], CLIENT), [conflict]);
    assert_eq!(statuses(&["a/b 1"], &["a - 1"], CLIENT), [conflict]);
    assert_eq!(statuses(&[], &["a - 1", "a/b - 1"], CLIENT), ["ok", conflict]);
    assert_eq!(statuses(&["a 1"], &["a 1 -", "a/b - 1"], CLIENT), ["ok", "ok"]);
    assert_eq!(statuses(&["a 1"], &["a/b - 1", "a 1 -"], CLIENT), ["ok", "ok"]);
    assert_eq!(
        statuses(&["a 1"], &["a 2 -", "a/b - 1"], CLIENT),
        ["incorrect old value provided", conflict]
    );
    assert_eq!(statuses(&["a/b 1", "a/c 1"], &["a/b 1 -", "a - 1"], CLIENT), ["ok", conflict]);
    assert_eq!(statuses(&["a 1"], &["a-b - 1", "ab - 1"], CLIENT), ["ok", "ok"]);
    // This needs two transactions, and an atomic push has only one.
    assert_eq!(
        statuses(&["a 1"], &["a 1 -", "a/b - 1"], ATOMIC),
        ["atomic push failure", conflict]
    );
}

#[test]
fn accepts_first_of_duplicate_commands() {
    assert_eq!(
        statuses(&["a 1"], &["a 1 2", "a 1 3"], CLIENT),
        ["ok", "multiple updates for ref not allowed"]
    );
    assert_eq!(
        statuses(&["a 1"], &["a 3 2", "a 1 3"], CLIENT),
        ["incorrect old value provided", "ok"]
    );
    assert_eq!(
        statuses(&["a 1"], &["a 1 2", "a 2 3"], ATOMIC),
        ["atomic push failure", "incorrect old value provided"]
    );
}

#[test]
fn symref_command_updates_its_target() {
    let existing = ["main 1", "s ref:t", "t 1", "u ref:u", "v ref:w"];
    let resolved = run_decide(&existing, &["s 1 2"], CLIENT);
    assert_eq!(resolved.decisions, vec![Accept]);
    assert_eq!(resolved.commands, vec![command("t 1 2")]);
    assert_eq!(statuses(&existing, &["s 1 2", "t 1 2"], CLIENT), ["ok", "ok"]);
    assert_eq!(run_decide(&existing, &["s 1 2", "t 1 2"], CLIENT).commands, [command("t 1 2")]);
    let both = ["inconsistent aliased update"; 2];
    assert_eq!(statuses(&existing, &["s 1 2", "t 1 3"], CLIENT), both);
    assert_eq!(
        statuses(&existing, &["s 3 2", "t 3 2"], CLIENT),
        ["incorrect old value provided"; 2]
    );
    assert_eq!(statuses(&existing, &["u 1 2"], CLIENT), ["broken symref"]);
    assert_eq!(run_decide(&existing, &["v - 2"], CLIENT).commands, [command("w - 2")]);
}

#[test]
fn server_may_update_head_and_symrefs() {
    let existing = ["main 1", "s ref:t", "t 1"];
    let commands = ["HEAD ref:main ref:t", "s ref:t ref:main", "n - ref:t"];
    let decided = run_decide(&existing, &commands, SERVER);
    assert_eq!(decided.decisions, [Accept; 3]);
    assert_eq!(decided.commands, commands.map(command));
    assert_eq!(
        statuses(&existing, &["HEAD ref:t ref:main"], SERVER),
        ["incorrect old value provided"]
    );
    assert_eq!(statuses(&existing, &["HEAD ref:main -"], SERVER), ["funny refname"]);
    assert_eq!(
        statuses(&existing, &["refs/stash - 1", "refs/ - 1"], SERVER),
        ["ok", "funny refname"]
    );
}

fn arb_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["main", "a", "a/b", "a/b/c", "a/d", "b", "s", "x..y", "c"])
        .prop_map(str::to_owned)
}

fn arb_value() -> impl Strategy<Value = char> {
    prop::sample::select(vec!['1', '2', '-'])
}

fn arb_command() -> impl Strategy<Value = RefCommand> {
    (arb_name(), arb_value(), arb_value())
        .prop_map(|(name, old, new)| command(&format!("{name} {old} {new}")))
}

fn arb_listing() -> impl Strategy<Value = RefListing> {
    let free = prop::sample::subsequence(vec!["main 1", "b 1", "s ref:a", "c 2"], 0..=4);
    let tree =
        prop::sample::select(vec![vec!["a 1"], vec!["a/b 1", "a/d 2"], vec!["a/b/c 1"], vec![]]);
    (free, tree).prop_map(|(free, tree)| listing(&[free, tree].concat()))
}

fn fits_on_disk(existing: &RefListing) -> bool {
    let names: BTreeSet<&[u8]> = existing.refs.keys().map(|name| &name.0[..]).collect();
    existing.refs.keys().all(|name| !has_path_conflict(&names, name))
}

proptest! {
    #[test]
    fn applies_only_accepted_commands_and_predicts_checksum(
        existing in arb_listing(),
        commands in prop::collection::vec(arb_command(), 0..7),
        atomic in any::<bool>(),
    ) {
        let decided = decide(&commands, &existing, CommandRules { atomic, ..CLIENT });
        prop_assert_eq!(decided.decisions.len(), commands.len());
        let mut updated = existing.clone();
        updated.apply(&decided.commands);
        prop_assert!(fits_on_disk(&updated), "{:?}", updated);
        for (command, decision) in commands.iter().zip(&decided.decisions) {
            if *decision == Accept {
                let name = existing.resolve(&command.name).unwrap();
                prop_assert_eq!(updated.get(&name), command.new.as_ref());
            }
        }
        for effect in &decided.commands {
            prop_assert_eq!(existing.get(&effect.name), effect.old.as_ref());
        }
        let is_accepted = |decision: &CommandDecision| *decision == Accept;
        if atomic {
            let all = decided.decisions.iter().all(is_accepted);
            let none = !decided.decisions.iter().any(is_accepted) && decided.commands.is_empty();
            prop_assert!(all || none);
        }
        let before = existing.checksum(&key(), ObjectFormat::Sha1);
        prop_assert_eq!(
            checksum_after(&key(), &before, &decided.commands),
            Some(updated.checksum(&key(), ObjectFormat::Sha1))
        );
    }

    #[test]
    fn split_transactions_apply_in_sequence(
        existing in arb_listing(),
        commands in prop::collection::vec(arb_command(), 0..7),
    ) {
        let decided = decide(&commands, &existing, CLIENT);
        let order = split_transactions(&decided.commands);
        let mut updated = existing;
        // Within one transaction, git rejects a creation that conflicts with any pre-existing ref.
        for commands in [order.first, order.second] {
            let names: BTreeSet<&[u8]> = updated.refs.keys().map(|name| &name.0[..]).collect();
            let created = commands.iter().filter(|command| command.old.is_none());
            for command in created {
                prop_assert!(!has_path_conflict(&names, &command.name), "{:?}", command);
            }
            updated.apply(&commands);
            prop_assert!(fits_on_disk(&updated));
        }
    }
}
