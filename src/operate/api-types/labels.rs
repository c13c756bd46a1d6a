//! API types for the labels of fileservers and repositories.

use crate::ChangeResponse;
use crate::operation::{mutation, operations};
use std::collections::BTreeSet;
use trued_model::labels::Labels;

operations! {
    enum LabelOperation;

    LabelFileservers {
        id: "labels_fileservers",
        summary: "Set or remove labels of fileservers, all or none",
        method: Post,
        path: "/labels/fileservers",
        role: Operator,
        request: Json<LabelRequest>,
        response: ChangeResponse,
    }

    LabelRepositories {
        id: "labels_repositories",
        summary: "Set or remove labels of repositories, all or none",
        method: Post,
        path: "/labels/repositories",
        role: Operator,
        request: Json<LabelRequest>,
        response: ChangeResponse,
    }
}

mutation! {
    /// Request to change the labels of fileservers or repositories. Other labels are kept.
    pub struct LabelRequest {
        /// Names or IDs, at most 1000. Either all objects are changed or none.
        pub names: Vec<String>,
        /// Labels to add or overwrite.
        #[serde(default)]
        pub set: Labels,
        /// Keys to remove, if present.
        #[serde(default)]
        pub remove: BTreeSet<String>,
        /// The number of subjects, if the change makes a goal delete data or lose redundancy.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub confirm: Option<u64>,
    }
}
