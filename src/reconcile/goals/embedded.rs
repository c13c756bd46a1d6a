//! The unparsed text of the built-in goals and their fixtures.

/// Embeds each goal's file and fixture.
macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        /// File names and contents of the built-in goals.
        pub const FILES: &[(&str, &str)] = &[$((
            concat!($name, ".sql"),
            include_str!(concat!("../../../goals/", $name, ".sql")),
        )),+];

        /// File names and contents of their fixtures, which belong in the `tests/` subdirectory.
        pub const FIXTURES: &[(&str, &str)] = &[$((
            concat!($name, ".toml"),
            include_str!(concat!("../../../goals/tests/", $name, ".toml")),
        )),+];
    };
}

files!(
    "agents-current",
    "backups-current",
    "backups-expire",
    "backups-verified",
    "changes-finish",
    "disks-balance",
    "events-delivered",
    "fileservers-evacuate",
    "forbidden-copies-purged",
    "headroom-remains",
    "inventory-matches",
    "last-replicas-safe",
    "lfs-objects-exist",
    "lfs-objects-intact",
    "lfs-objects-replicated",
    "lfs-objects-scrubbed",
    "lfs-objects-verified",
    "lookups-finish",
    "mirrors-fresh",
    "mirrors-keep-up",
    "orphans-removed",
    "owners-leave-room",
    "pushes-finish",
    "quarantine-purged",
    "quorums-writable",
    "racks-differ",
    "readers-reach-mirrors",
    "removals-evacuate",
    "removals-finish",
    "replicas-exist",
    "replicas-match",
    "replicas-not-excess",
    "replicas-packed",
    "replicas-scrubbed",
    "replicas-suffice",
    "replicas-verified",
    "replicas-writable",
    "unreachable-expire",
    "unreachable-purged",
    "zones-differ",
);

/// Whether this binary ships a goal of this name.
pub fn contains(goal: &str) -> bool {
    FILES.iter().any(|(file, _)| file.strip_suffix(".sql") == Some(goal))
}
