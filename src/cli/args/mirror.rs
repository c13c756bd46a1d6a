//! Arguments of `trued mirror`.

use super::{ChangeArgs, validate_duration};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use trued_model::fleet::ObjectFormat;

/// Arguments of `trued mirror`.
#[derive(Debug, Args)]
pub struct MirrorCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: MirrorSubcommand,
}

/// Subcommands of `trued mirror`.
#[derive(Debug, Subcommand)]
pub enum MirrorSubcommand {
    /// Mirror a remote repository. Creates the repository if it does not exist.
    ///
    /// Workers pull from the upstream, and client pushes are refused.
    Add {
        /// Repository name.
        name: String,
        /// HTTP, HTTPS or SSH URL of the upstream, without credentials.
        #[arg(id = "upstream", value_name = "URL")]
        url: String,
        /// Object format of a new repository. By default this command queries the upstream.
        #[arg(long, value_name = "FORMAT")]
        object_format: Option<ObjectFormat>,
        /// Convert a repository that has refs without confirmation.
        #[arg(long)]
        yes: bool,
        /// Schedule, refs and credentials.
        #[command(flatten)]
        settings: MirrorSettingsArgs,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List mirrors with their lag and last error.
    List,
    /// Show a mirror's settings, lag and last error.
    Show {
        /// Repository name.
        name: String,
    },
    /// Change a mirror. Any credential option replaces all stored credentials.
    Set {
        /// Repository name.
        name: String,
        /// Schedule, refs and credentials.
        #[command(flatten)]
        settings: MirrorSettingsArgs,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Request an immediate pull. Does not wait for it.
    Sync {
        /// Repository name.
        name: String,
    },
    /// Stop mirroring and delete the credentials. The repository stays and accepts pushes.
    Remove {
        /// Repository name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// The settings of a mirror.
#[derive(Debug, Args)]
pub struct MirrorSettingsArgs {
    /// Time between pulls. A new mirror defaults to 5m.
    #[arg(long = "pull-interval", value_name = "DURATION", value_parser = validate_duration)]
    pub interval: Option<String>,
    /// Full ref name with at most one *; repeatable. A new mirror defaults to branches and tags.
    #[arg(long = "ref-pattern", value_name = "PATTERN")]
    pub refs: Vec<String>,
    /// HTTP user name. Defaults to git.
    #[arg(long, value_name = "NAME", requires = "source_token_file")]
    pub source_user: Option<String>,
    /// File with the upstream's HTTP password or access token.
    #[arg(long, value_name = "FILE")]
    pub source_token_file: Option<PathBuf>,
    /// File with an SSH private key that has no passphrase.
    #[arg(long, value_name = "FILE", requires = "known_hosts_file")]
    pub source_key_file: Option<PathBuf>,
    /// File with the upstream's SSH host keys.
    #[arg(long, value_name = "FILE", requires = "source_key_file")]
    pub known_hosts_file: Option<PathBuf>,
}
