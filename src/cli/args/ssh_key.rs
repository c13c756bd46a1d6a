//! Arguments of `trued ssh-key`.

use super::{ChangeArgs, validate_duration};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Arguments of `trued ssh-key`.
#[derive(Debug, Args)]
pub struct SshKeyCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: SshKeySubcommand,
}

/// Subcommands of `trued ssh-key`.
#[derive(Debug, Subcommand)]
pub enum SshKeySubcommand {
    /// Add a public key. It works on every router at once.
    ///
    /// In patterns, * matches within one path segment and ** across segments.
    Add {
        /// User recorded for pushes. A user can have several keys.
        user: String,
        /// File with one Ed25519, ECDSA or RSA public key in OpenSSH format.
        file: PathBuf,
        /// Repositories that the key may read.
        #[arg(long, value_name = "PATTERN", num_args = 1.., required_unless_present = "write")]
        read: Vec<String>,
        /// Repositories that the key may read and push to.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        write: Vec<String>,
        /// Lifetime of the key. By default it is valid until removed.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List SSH keys with their users, patterns and last use.
    List,
    /// Remove an SSH key. Routers reject it within five seconds, also on open connections.
    Remove {
        /// Fingerprint from `trued ssh-key list` or `ssh-keygen -l`, including "SHA256:".
        fingerprint: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}
