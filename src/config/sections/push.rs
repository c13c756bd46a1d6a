//! Push limits and the pre-receive hook.

use super::ConfigReader;
use crate::layers::ConfigError;
use crate::value;
use std::time::Duration;

/// The `push.*` keys.
#[derive(Debug, Clone)]
pub struct PushConfig {
    /// Refs that client pushes may not change.
    pub protected: Vec<String>,
    /// Program or URL of the pre-receive hook. Empty if there is none.
    pub policy: String,
    /// Timeout for the hook.
    pub policy_timeout: Duration,
    /// Whether the hook reads the pushed objects, and therefore runs after the upload.
    pub policy_objects: bool,
    /// Maximum pack size in bytes. 0 means no limit.
    pub max_pack_size: i64,
    /// Maximum ref updates per push.
    pub max_ref_updates: usize,
    /// How long a push waits for earlier pushes.
    pub queue_timeout: Duration,
    /// Duration of a router's lease on an open push.
    pub lease: Duration,
    /// How long a replica may accept no pack data.
    pub stall_timeout: Duration,
}

impl ConfigReader<'_> {
    pub(super) fn push(&self) -> Result<PushConfig, ConfigError> {
        Ok(PushConfig {
            protected: self.layers.text("push.protected").split_whitespace().map(str::to_owned).collect(),
            policy: self.layers.text("push.policy"),
            policy_timeout: self.duration("push.policy_timeout")?,
            policy_objects: self.parse_with("push.policy_objects", value::boolean)?,
            max_pack_size: self.parse_with("push.largest", value::size)?,
            max_ref_updates: self.count("push.references")? as usize,
            queue_timeout: self.duration("push.line")?,
            lease: self.duration("push.lease")?,
            stall_timeout: self.duration("push.stall")?,
        })
    }
}
