//! Model-checks the relay of a pack's index: a replica is ready to vote only with a pack that git
//! has accepted, the index of that pack, and all the history that the push needs.
//!
//! The lead runs git, and two followers wait for its index. Any replica may receive another pack
//! than the client sent, lack history, or stop. The relay may be lost, late or damaged, or deliver
//! parts of another upload. A follower may stop waiting at any time.

use std::collections::HashSet;

const REPLICAS: usize = 3;
const LEAD: usize = 0;

/// The production rule, and simpler ones that are unsafe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    Production,
    /// The lead offers its index before git has accepted the pack.
    OfferUnchecked,
    /// A follower does not compare its pack with the hash that the lead sends.
    SkipPackHash,
    /// A follower does not compare that hash with the one in the index.
    SkipIndexMatch,
    /// A follower does not verify the checksum of the index.
    SkipIndexChecksum,
    /// A follower that has the index does not walk its own history.
    SkipConnectivity,
    /// A follower never runs git.
    WaitForever,
}

/// The bytes of a pack. Different bytes have different hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Pack {
    Valid,
    /// Git rejects it.
    Malformed,
    /// A valid pack of another upload.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Index {
    of: Pack,
    is_intact: bool,
}

/// What the lead sends: the hash of its pack, and the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Offer {
    hash: Pack,
    index: Index,
}

impl Offer {
    const fn of(pack: Pack) -> Self {
        Self { hash: pack, index: Index { of: pack, is_intact: true } }
    }

    /// Returns what a follower may receive.
    fn deliveries(self) -> [Self; 4] {
        let other = Self::of(Pack::Other);
        let damaged = Index { is_intact: false, ..self.index };
        [self, other, Self { index: other.index, ..self }, Self { index: damaged, ..self }]
    }

    fn is_adopted(self, received: Pack, rule: Rule) -> bool {
        (self.hash == received || rule == Rule::SkipPackHash)
            && (self.index.of == self.hash || rule == Rule::SkipIndexMatch)
            && (self.index.is_intact || rule == Rule::SkipIndexChecksum)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Received,
    Indexed(Index),
    Ready(Index),
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    pack: Pack,
    has_history: bool,
    stage: Stage,
}

impl Replica {
    fn is_wrongly_ready(self) -> bool {
        let Stage::Ready(index) = self.stage else { return false };
        self.pack == Pack::Malformed || index != Offer::of(self.pack).index || !self.has_history
    }

    fn run_git(self) -> Stage {
        match self.pack {
            Pack::Malformed => Stage::Failed,
            pack => Stage::Indexed(Offer::of(pack).index),
        }
    }
}

type State = [Replica; REPLICAS];

fn offer(state: &State, rule: Rule) -> Option<Offer> {
    let lead = state[LEAD];
    let is_offered = matches!(lead.stage, Stage::Ready(_)) || rule == Rule::OfferUnchecked;
    is_offered.then_some(Offer::of(lead.pack))
}

fn next_stages(state: &State, at: usize, rule: Rule) -> Vec<Stage> {
    let replica = state[at];
    let mut stages = vec![Stage::Failed];
    match replica.stage {
        Stage::Received if at == LEAD => stages.push(replica.run_git()),
        Stage::Received => {
            stages.extend((rule != Rule::WaitForever).then(|| replica.run_git()));
            let deliveries = offer(state, rule).into_iter().flat_map(Offer::deliveries);
            for offer in deliveries.filter(|offer| offer.is_adopted(replica.pack, rule)) {
                let skips_walk = rule == Rule::SkipConnectivity;
                stages.push(if skips_walk { Stage::Ready } else { Stage::Indexed }(offer.index));
            }
        }
        Stage::Indexed(index) if replica.has_history => stages.push(Stage::Ready(index)),
        Stage::Indexed(_) | Stage::Ready(_) | Stage::Failed => {}
    }
    stages
}

fn reachable(first: impl IntoIterator<Item = State>, rule: Rule) -> HashSet<State> {
    let mut pending: Vec<State> = first.into_iter().collect();
    let mut seen: HashSet<State> = pending.iter().copied().collect();
    while let Some(state) = pending.pop() {
        for at in 0..REPLICAS {
            for stage in next_stages(&state, at, rule) {
                let mut next = state;
                next[at].stage = stage;
                if seen.insert(next) {
                    pending.push(next);
                }
            }
        }
    }
    seen
}

fn is_safe(rule: Rule) -> bool {
    let received = |pack, has_history| Replica { pack, has_history, stage: Stage::Received };
    let replicas: Vec<_> = [Pack::Valid, Pack::Malformed, Pack::Other]
        .into_iter()
        .flat_map(|pack| [received(pack, true), received(pack, false)])
        .collect();
    let mut first = Vec::new();
    for lead in &replicas {
        for second in &replicas {
            first.extend(replicas.iter().map(|third| [*lead, *second, *third]));
        }
    }
    !reachable(first, rule).iter().flatten().any(|replica| replica.is_wrongly_ready())
}

#[test]
fn ready_replica_has_a_checked_pack_and_its_index() {
    assert!(is_safe(Rule::Production));
}

#[test]
fn every_check_of_the_relay_is_needed() {
    for rule in [
        Rule::OfferUnchecked,
        Rule::SkipPackHash,
        Rule::SkipIndexMatch,
        Rule::SkipIndexChecksum,
        Rule::SkipConnectivity,
    ] {
        assert!(!is_safe(rule), "{rule:?} should make a replica ready wrongly");
    }
}

#[test]
fn followers_become_a_quorum_without_the_lead() {
    let follower = Replica { pack: Pack::Valid, has_history: true, stage: Stage::Received };
    let first = [Replica { stage: Stage::Failed, ..follower }, follower, follower];
    for (rule, expected) in [(Rule::Production, true), (Rule::WaitForever, false)] {
        let is_quorum =
            |state: &State| state[1..].iter().all(|one| matches!(one.stage, Stage::Ready(_)));
        assert_eq!(reachable([first], rule).iter().any(is_quorum), expected, "{rule:?}");
    }
}
