//! Invariants of the push model.

use super::state::{Barrier, ModelConfig, PushPhase, Resync, State};
use trued_model::push::quorum;

/// Returns the first invariant that the state violates.
pub fn violated_invariant(state: &State, rules: &ModelConfig) -> Option<String> {
    for (push, phase) in state.pushes.iter().enumerate() {
        if *phase != PushPhase::Acknowledged {
            continue;
        }
        if !state.authoritative.has(push) {
            return Some(format!(
                "acknowledged push {push} is missing from the authoritative state"
            ));
        }
        let have = state.indices().filter(|index| state.replicas[*index].content.has(push)).count();
        if have < quorum(rules.initial_voters) as usize {
            return Some(format!("acknowledged push {push} is on only {have} replicas"));
        }
        let lacks = |index: &usize| {
            state.replicas[*index].in_sync && !state.replicas[*index].content.has(push)
        };
        if state.indices().any(|index| lacks(&index)) {
            return Some(format!("an in-sync replica lacks acknowledged push {push}"));
        }
    }
    for replica in state.replicas.iter().filter(|replica| replica.barrier == Barrier::Held) {
        if let Resync::Checksummed { version, content } = replica.resync
            && (state.row.is_some() || version != state.version || content != state.authoritative)
        {
            return Some("a pass under the write barrier did not converge".to_owned());
        }
    }
    let is_current = |index: usize| {
        let replica = &state.replicas[index];
        let pending = replica.halfway.map_or(replica.content, |(content, _)| content);
        replica.visible() == state.authoritative || state.row.is_some_and(|row| row.new == pending)
    };
    let diverged = state
        .indices()
        .filter(|index| state.replicas[*index].in_sync)
        .any(|index| !is_current(index));
    diverged.then(|| "in-sync replicas differ".to_owned())
}
