//! State of the push model: the database, replicas, routers with one push each, and recovery
//! processes.

use super::content::Content;

/// Maximum number of replicas.
pub const MAX_REPLICAS: usize = 4;

/// Search limits, and which protocol rules are enabled.
#[derive(Clone, Debug)]
pub struct ModelConfig {
    pub replicas: usize,
    pub initial_voters: u32,
    /// Maximum number of push takeovers.
    pub takeovers: u8,
    /// Maximum number of resyncs.
    pub resyncs: u8,
    /// Recovery and resync fence a replica before reading its state.
    pub fence: bool,
    /// The quorum is based on the configured voter count, not on the voters present.
    pub fixed_voter_count: bool,
    /// A push opens, and a vote counts, only if its base is the authoritative state.
    pub base: bool,
    pub catch_up: CatchUp,
    pub commits: Commits,
}

/// Whether a replica's commit can stop halfway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commits {
    Atomic,
    /// The agent may finish or revert such a commit at any later time, even after a fence.
    Settled,
    /// A deliberate fault: the agent leaves it as it is.
    Abandoned,
}

/// Whether a resync may run a final pass under the write barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    Disabled,
    Enabled,
    /// A deliberate fault: routers open pushes despite the barrier.
    BarrierIgnored,
}

/// The write barrier of one resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Barrier {
    #[default]
    Unused,
    Held,
    Expired,
}

impl ModelConfig {
    pub fn of(replicas: usize, initial_voters: u32) -> Self {
        Self {
            replicas,
            initial_voters,
            takeovers: 1,
            resyncs: 1,
            fence: true,
            fixed_voter_count: true,
            base: true,
            catch_up: CatchUp::Disabled,
            commits: Commits::Atomic,
        }
    }
}

/// A router's view of one replica during a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum VoterState {
    /// The replica is not participating, or no further response is expected.
    #[default]
    Inactive,
    /// Prepare was sent.
    PrepareSent,
    /// The replica voted, reporting this prior content.
    Voted(Content),
    /// Commit was sent.
    CommitSent,
    /// The replica confirmed the commit.
    Committed,
    /// The replica is a follower and receives the push after the decision.
    Follower,
}

/// One replica, including other processes' state about it, so that replicas can be reordered
/// freely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ModelReplica {
    pub content: Content,
    /// As recorded in the database.
    pub in_sync: bool,
    /// Whether the replica is a voter in the open push.
    pub votes: bool,
    pub fence: u8,
    pub journal: u8,
    /// The prepared push and its epoch.
    pub prepared: Option<(u8, u8)>,
    /// The content and journal version that a commit that stopped halfway would have written.
    /// `content` is then the one before it.
    pub halfway: Option<(Content, u8)>,
    pub slots: [VoterState; 2],
    /// Content and journal version reported to each recovery process.
    pub fence_responses: [Option<(Content, u8)>; 2],
    /// Per recovery process, whether the replica still needs rolling forward. `equal` records that
    /// it already matches.
    pub needs_roll_forward: [bool; 2],
    pub equal: [bool; 2],
    pub resync: Resync,
    pub barrier: Barrier,
}

impl ModelReplica {
    /// Returns the content that a checksum of the refs shows.
    pub fn visible(&self) -> Content {
        if self.halfway.is_some() { Content::MIXTURE } else { self.content }
    }
}

/// Progress of a replica's resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Resync {
    #[default]
    None,
    /// The version, fence and source have been read.
    Read { version: u8, fence: u8, source: Content },
    /// The replica has been updated and checksummed.
    Checksummed { version: u8, content: Content },
    /// The barrier was raised; the final pass waits for the open push to close.
    Draining,
}

/// Progress of one router's push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum PushPhase {
    #[default]
    Idle,
    /// The commands were validated against this version and content.
    Decided { version: u8, base: Content },
    /// The push is open and the router is collecting votes.
    Voting { version: u8, base: Content, epoch: u8 },
    /// A quorum voted and commits were sent.
    Committing { version: u8, base: Content, epoch: u8 },
    /// The client received `ok`.
    Acknowledged,
    /// The router stopped without acknowledging the push.
    Ended,
}

/// The open push's database row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpenPushRow {
    pub push: u8,
    pub epoch: u8,
    pub version: u8,
    pub new: Content,
}

/// Progress of a process that recovers an in-doubt push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum RecoveryPhase {
    #[default]
    None,
    /// It has taken over the push and is fencing replicas.
    Fencing { epoch: u8, new: Content },
    /// The push will commit, and lagging replicas are being rolled forward.
    RollingForward { epoch: u8, new: Content },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    pub version: u8,
    pub authoritative: Content,
    pub epoch: u8,
    pub row: Option<OpenPushRow>,
    pub replicas: [ModelReplica; MAX_REPLICAS],
    pub count: u8,
    pub pushes: [PushPhase; 2],
    pub recoveries: [RecoveryPhase; 2],
    pub takeovers: u8,
    pub resyncs: u8,
    /// Whether recovery has committed a push, and whether it has aborted one.
    pub recovered: [bool; 2],
}

impl State {
    pub fn initial(rules: &ModelConfig) -> Self {
        let mut replicas = [ModelReplica::default(); MAX_REPLICAS];
        for replica in &mut replicas[..rules.replicas] {
            *replica = ModelReplica { in_sync: true, journal: 1, ..ModelReplica::default() };
        }
        Self {
            version: 1,
            authoritative: Content(0),
            epoch: 0,
            row: None,
            replicas,
            count: u8::try_from(rules.replicas).unwrap(),
            pushes: [PushPhase::Idle; 2],
            recoveries: [RecoveryPhase::None; 2],
            takeovers: 0,
            resyncs: 0,
            recovered: [false; 2],
        }
    }

    /// Sorts the replicas. They are interchangeable, so all orderings are the same state.
    pub fn canonical(mut self) -> Self {
        self.replicas[..usize::from(self.count)].sort_unstable();
        self
    }

    pub fn indices(&self) -> std::ops::Range<usize> {
        0..usize::from(self.count)
    }

    /// Records which outcomes this state covers.
    pub fn record_coverage(&self, coverage: &mut [bool; 3]) {
        coverage[0] |= self.pushes.contains(&PushPhase::Acknowledged);
        coverage[1] |= self.recovered[0];
        coverage[2] |= self.recovered[1];
    }
}

/// Returns a modified copy of the state.
pub fn with(state: &State, change: impl FnOnce(&mut State)) -> State {
    let mut next = *state;
    change(&mut next);
    next
}

/// Returns the voter count on which the quorum is based.
pub fn voter_count(state: &State, rules: &ModelConfig) -> u32 {
    let present = state.indices().filter(|index| state.replicas[*index].votes).count();
    if rules.fixed_voter_count { rules.initial_voters } else { u32::try_from(present).unwrap() }
}
