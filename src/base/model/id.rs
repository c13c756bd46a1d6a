//! Row IDs. Each entity has its own type, so a repository ID cannot be passed as a fileserver ID.

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
            Serialize, Deserialize, utoipa::ToSchema,
        )]
        #[serde(transparent)]
        pub struct $name(pub i64);

        crate::column_type!($name as i64 { encode: |id| id.0, decode: |id| Ok($name(id)) });

        impl From<$name> for i64 {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// Repository ID. Never reused, and determines the path on disk.
    RepositoryId
);
id!(
    /// Fileserver ID.
    FileserverId
);
id!(
    /// Rack ID.
    RackId
);
id!(
    /// Finding ID.
    FindingId
);
id!(
    /// Attempt ID.
    AttemptId
);
id!(
    /// Evaluation ID.
    EvaluationId
);
