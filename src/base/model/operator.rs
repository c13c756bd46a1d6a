//! The authenticated API caller: its name in the audit log, and its role.

use crate::keyword_enum;

keyword_enum!(
    /// An API role. Each role includes the permissions of the previous ones.
    OperatorRole, "role" {
        /// Read-only access to everything.
        Viewer = "viewer",
        /// Check and plan goals, which runs their SQL. Changes nothing.
        Planner = "planner",
        /// Manage goals, repairs, fileservers and repositories.
        Operator = "operator",
        /// Manage fleet membership and access.
        Admin = "admin",
    }
);

/// An authenticated user or program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// The token name, the user of a signed token, or [`Operator::LOCAL`].
    pub name: String,
    pub role: OperatorRole,
}

impl Operator {
    /// Name of a local caller without a token. Tokens may not use this name.
    pub const LOCAL: &'static str = "local";

    /// Returns the local caller, which has the admin role.
    pub fn local() -> Self {
        Self { name: Self::LOCAL.to_owned(), role: OperatorRole::Admin }
    }

    /// Returns whether the caller has at least `role`.
    pub fn has_role(&self, role: OperatorRole) -> bool {
        self.role >= role
    }
}
