//! Operator push policy: hidden refs, the client's ref limit and branch rules. The router enforces
//! it once for all replicas, because a replica that rejected a push by itself would go out of sync.
//!
//! The commands are checked before the upload, and again for each batch, so that a slow upload
//! cannot outlast a new rule. Both checks trust the client's old values. That is safe because a
//! command is committed only if its old value is the current one.
//!
//! The names of new refs are checked here too. For sizes and counts, see [`super::limits`].

pub(super) mod hook_context;
pub(super) mod hook_health;
pub mod pre_receive;

use super::access::AccessCheck;
use super::commands::ReceivePackRequest;
use std::collections::{BTreeMap, BTreeSet};
use trued_model::branch_rules::{RepositoryRules, RuleVerdict};
use trued_model::checksum::RefTarget;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::permissions::matches_glob;
use trued_model::push::{INITIAL_HEAD, RefListing, RejectReason};
use trued_model::refname;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::wire::push::{Ancestry, RefCommand, RefMove, RefName};

/// Commands that are checked before other tasks get a turn.
const COMMANDS_PER_YIELD: usize = 128;

/// The refs that a push may not change.
pub(super) type Rejections = BTreeMap<RefName, Refusal>;

/// Each ref in the client's order, with its rejection reason if any.
pub(super) type RefResults = Vec<(RefName, Option<Refusal>)>;

/// Maps symbolic refs to their resolved targets.
pub(super) type SymrefTargets = BTreeMap<RefName, RefName>;

/// What one client may do in one repository.
pub(super) struct Policy<'a> {
    pub(super) hidden_refs: &'a HiddenRefs,
    pub(super) rules: &'a RepositoryRules,
    pub(super) user: &'a str,
    /// See [`AccessCheck::ref_limit`].
    pub(super) ref_limit: Option<&'a [String]>,
}

/// What the commands alone reveal about a push.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) rejected: Rejections,
    fast_forwards: Vec<RequiredFastForward>,
    exclusions: Vec<Exclusion>,
}

/// A command that must not discard history.
struct RequiredFastForward {
    name: RefName,
    change: RefMove,
    /// `None` if the client has asked for the check.
    rule: Option<String>,
}

/// A command that is rejected if one of some other refs exists.
struct Exclusion {
    name: RefName,
    others: Vec<RefName>,
    message: String,
}

/// Returns the patterns of the refs that a client may write, or `None` for all.
pub(super) fn ref_limit(check: Option<&dyn AccessCheck>) -> Option<&[String]> {
    check?.ref_limit()
}

impl Policy<'_> {
    /// Runs the checks that need neither refs nor objects.
    pub(super) async fn check(&self, request: &ReceivePackRequest) -> Findings {
        let mut findings = self.check_permissions(request).await;
        for command in request.commands.iter().filter(|command| command.is_creation()) {
            if let Err(error) = refname::check_new(&command.name.0) {
                findings.rejected.insert(command.name.clone(), Refusal::invalid(error.to_string()));
            }
        }
        findings
    }

    /// Like [`Self::check`], without the limits on new names, which copies of refs are exempt from.
    pub(super) async fn check_permissions(&self, request: &ReceivePackRequest) -> Findings {
        let mut findings = Findings::default();
        for (index, commands) in request.commands.chunks(COMMANDS_PER_YIELD).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            for command in commands {
                if request.fast_forward_only {
                    findings.require_fast_forward(command, None);
                }
                findings.add(command, self.verdict(command));
            }
        }
        findings
    }

    fn verdict(&self, command: &RefCommand) -> RuleVerdict {
        if self.hidden_refs.hides(&command.name.0) {
            let action = if command.new.is_some() { "updating" } else { "deleting" };
            return RuleVerdict::Denied(format!("deny {action} a hidden ref"));
        }
        if !self.is_within_limit(&command.name) {
            return RuleVerdict::Denied("permission denied: the token excludes this ref".into());
        }
        self.rules.check(self.user, command)
    }

    fn is_within_limit(&self, name: &RefName) -> bool {
        let matches = |pattern: &String| matches_glob(pattern.as_bytes(), &name.0);
        self.ref_limit.is_none_or(|patterns| patterns.iter().any(matches))
    }

    /// Rejects the commands whose symbolic ref leads to a ref with any restriction.
    pub(super) fn check_symrefs(
        &self,
        commands: &[RefCommand],
        current: &RefListing,
    ) -> Rejections {
        let targets = symref_targets(commands, current);
        let reject = |command: &RefCommand| {
            let target = targets.get(&command.name)?;
            let resolved = RefCommand { name: target.clone(), ..command.clone() };
            let reason = if !self.is_within_limit(target) {
                format!("permission denied: it points to {target}, which the token excludes")
            } else if self.rules.protects(target)
                || !matches!(self.rules.check(self.user, &resolved), RuleVerdict::Allowed)
            {
                format!("protected ref: it points to {target}; push to that name instead")
            } else {
                return None;
            };
            Some((command.name.clone(), Refusal::forbidden(reason)))
        };
        commands.iter().filter_map(reject).collect()
    }

    /// Whether the client's first branch may become the default branch. That takes the right to
    /// create the initial default branch, or else any writer could choose what clones check out.
    pub(super) fn may_choose_head(&self, first_value: Option<&RefTarget>) -> bool {
        let name = RefName(INITIAL_HEAD.as_bytes().to_vec());
        let creation = RefCommand { name, old: None, new: first_value.cloned() };
        self.is_within_limit(&creation.name)
            && !matches!(self.rules.check(self.user, &creation), RuleVerdict::Denied(_))
    }
}

impl Findings {
    fn add(&mut self, command: &RefCommand, verdict: RuleVerdict) {
        match verdict {
            RuleVerdict::Allowed => {}
            RuleVerdict::FastForwardOnly { rule } => self.require_fast_forward(command, Some(rule)),
            RuleVerdict::Denied(message) => {
                self.rejected.insert(command.name.clone(), Refusal::forbidden(message));
            }
            RuleVerdict::DeniedIfExists { protected, message } => {
                let name = command.name.clone();
                self.exclusions.push(Exclusion { name, others: protected, message });
            }
        }
    }

    fn require_fast_forward(&mut self, command: &RefCommand, rule: Option<String>) {
        if let (Some(RefTarget::Object(old)), Some(RefTarget::Object(new))) =
            (&command.old, &command.new)
            && old != new
        {
            let name = command.name.clone();
            let change = RefMove { old: old.clone(), new: new.clone() };
            self.fast_forwards.push(RequiredFastForward { name, change, rule });
        }
    }

    pub(super) fn into_rejections(self) -> Rejections {
        self.rejected
    }

    /// Returns the moves whose ancestry the replicas must check.
    pub(super) fn moves(&self) -> Vec<RefMove> {
        let required = self.fast_forwards.iter();
        let permitted = required.filter(|required| !self.rejected.contains_key(&required.name));
        let moves: BTreeSet<_> = permitted.map(|required| &required.change).collect();
        moves.into_iter().cloned().collect()
    }

    /// Returns the other refs whose existence decides a command.
    pub(super) fn dependencies(&self) -> impl Iterator<Item = &RefName> {
        self.exclusions.iter().flat_map(|exclusion| &exclusion.others)
    }

    /// Adds all rejections to `rejected`. `current` must cover the commands and
    /// [`Self::dependencies`].
    pub(super) fn conclude(
        &self,
        commands: &[RefCommand],
        current: &RefListing,
        ancestry: &BTreeMap<RefMove, Ancestry>,
        rejected: &mut Rejections,
    ) {
        rejected.extend(self.rejected.clone());
        for required in &self.fast_forwards {
            if let Some(refusal) = required.refusal(current, ancestry) {
                rejected.entry(required.name.clone()).or_insert(refusal);
            }
        }
        if self.exclusions.is_empty() {
            return;
        }

        let written: BTreeSet<&RefName> = commands
            .iter()
            .filter(|command| command.new.is_some() && !rejected.contains_key(&command.name))
            .map(|command| &command.name)
            .collect();
        for Exclusion { name, others, message } in &self.exclusions {
            if others.iter().any(|other| current.get(other).is_some() || written.contains(other)) {
                rejected.entry(name.clone()).or_insert_with(|| Refusal::forbidden(message));
            }
        }
    }
}

impl RequiredFastForward {
    fn refusal(
        &self,
        current: &RefListing,
        ancestry: &BTreeMap<RefMove, Ancestry>,
    ) -> Option<Refusal> {
        // Validation rejects a wrong old value, with a more useful message.
        let value = current.resolve(&self.name).and_then(|name| current.get(&name));
        if !matches!(value, Some(RefTarget::Object(id)) if *id == self.change.old) {
            return None;
        }
        Some(match (ancestry.get(&self.change), &self.rule) {
            (Some(Ancestry::FastForward), _) => return None,
            (Some(Ancestry::Forced), Some(rule)) => {
                Refusal::forbidden(format!("protected branch: rule {rule} forbids force pushes"))
            }
            (Some(Ancestry::Forced), None) => {
                Refusal::new(RefusalKind::NotFastForward, "non-fast-forward")
            }
            (Some(Ancestry::Unknown), _) => {
                Refusal::held("cannot verify that the update is a fast-forward: try again")
            }
            (None, _) => Refusal::held("the branch rules changed during the push: try again"),
        })
    }
}

/// Returns the commands that are not rejected.
pub(super) fn permitted(commands: &[RefCommand], rejected: &Rejections) -> Vec<RefCommand> {
    commands.iter().filter(|command| !rejected.contains_key(&command.name)).cloned().collect()
}

/// Fails every command. One without a reason of its own fails because the push is atomic.
pub(super) fn reject_all(commands: &[RefCommand], rejected: &Rejections) -> RefResults {
    let refusal = |name| rejected.get(name).cloned().unwrap_or_else(|| RejectReason::Atomic.into());
    commands.iter().map(|command| (command.name.clone(), Some(refusal(&command.name)))).collect()
}

/// Maps each command's symbolic ref to its current target, which is the ref that would change.
pub(super) fn symref_targets(commands: &[RefCommand], current: &RefListing) -> SymrefTargets {
    let names = commands.iter().map(|command| &command.name);
    let symbolic = names.filter(|name| matches!(current.get(name), Some(RefTarget::Symbolic(_))));
    symbolic.filter_map(|name| Some((name.clone(), current.resolve(name)?))).collect()
}
