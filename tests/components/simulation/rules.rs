//! Safety rules that a run can disable to check that the invariants detect the result.

/// A rule to disable. Each variant describes the resulting faulty behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SafetyRule {
    /// The database and agents accept results from attempts that were taken over.
    Epochs,
    /// An attempt is taken over even though its worker renews the lease.
    Leases,
    /// Replicas being removed count as healthy.
    ExcludeRemoving,
    /// Removal trusts the database without checking the other replicas' agents.
    VerifyBeforeRemoval,
    /// Placement ignores zones and racks.
    Racks,
    /// A new replica is marked in sync despite concurrent pushes.
    VersionCheck,
    /// Dispatch ignores running attempts.
    ExclusiveAttempts,
    /// A fileserver stops being countable after one missed heartbeat.
    GracePeriod,
}

impl SafetyRule {
    /// Every rule.
    pub const ALL: [Self; 8] = [
        Self::Epochs,
        Self::Leases,
        Self::ExcludeRemoving,
        Self::VerifyBeforeRemoval,
        Self::Racks,
        Self::VersionCheck,
        Self::ExclusiveAttempts,
        Self::GracePeriod,
    ];
}
