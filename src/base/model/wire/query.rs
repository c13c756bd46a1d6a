//! Requests that are sent as a query string. They do not implement `Serialize`, which would make
//! them JSON bodies.

use serde::Deserialize;

use super::read::ReadService;
use super::route::{Payload, Request};
use crate::id::RepositoryId;
use crate::object_format::ObjectFormat;
use crate::{Millis, Timestamp};

/// Entries per page of the inventory or the quarantine, unless the query sets a limit.
const DEFAULT_PAGE_SIZE: usize = 1_000;

/// Selects the inventory entries that changed after generation `since`, with IDs above `after`.
#[derive(Debug, Deserialize)]
#[serde(default)]
pub struct InventoryQuery {
    pub since: i64,
    pub after: RepositoryId,
    pub limit: usize,
}

impl Default for InventoryQuery {
    fn default() -> Self {
        Self { since: 0, after: RepositoryId(0), limit: DEFAULT_PAGE_SIZE }
    }
}

impl Request for InventoryQuery {
    fn encode(&self) -> Payload {
        let Self { since, after, limit } = self;
        Payload::Query(format!("since={since}&after={after}&limit={limit}"))
    }
}

/// Tells a repack which unreachable objects have expired.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub struct RepackQuery {
    /// The fleet's time. A dated object expires only if it is old by this clock too.
    pub now: Option<Timestamp>,
    /// The time within that retention that no controller has observed. It does not count.
    pub unobserved: Millis,
    /// Objects with a later date have not expired, whatever the clocks say.
    pub expired: Option<Timestamp>,
    /// The version of the refs, if they have not changed for the whole retention. All unreachable
    /// objects have then expired, unless the replica has a later version.
    pub idle_version: Option<i64>,
}

impl Request for RepackQuery {
    fn encode(&self) -> Payload {
        let fields = [
            ("now", self.now.map(Timestamp::as_millis)),
            ("unobserved", self.now.map(|_| self.unobserved.0)),
            ("expired", self.expired.map(Timestamp::as_millis)),
            ("idle_version", self.idle_version),
        ];
        let pairs: Vec<_> = fields
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
            .collect();
        if pairs.is_empty() { Payload::None } else { Payload::Query(pairs.join("&")) }
    }
}

/// Selects the replicas with IDs above `after`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ContentsQuery {
    pub after: RepositoryId,
    pub limit: usize,
}

impl Request for ContentsQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("after={}&limit={}", self.after, self.limit))
    }
}

/// Selects the quarantined replicas whose path sorts after `after`.
#[derive(Debug, Deserialize)]
#[serde(default)]
pub struct QuarantineQuery {
    /// Empty, or an entry's path. Agents list only `quarantine/<id>-<millis>.git`, which needs no
    /// percent-encoding.
    pub after: String,
    pub limit: usize,
}

impl Default for QuarantineQuery {
    fn default() -> Self {
        Self { after: String::new(), limit: DEFAULT_PAGE_SIZE }
    }
}

impl Request for QuarantineQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("after={}&limit={}", self.after, self.limit))
    }
}

/// Selects the recent minutes of traffic that changed after the agent's first `since` requests.
#[derive(Debug, Deserialize)]
pub struct TrafficQuery {
    pub since: i64,
    /// The database's time, which the agent uses to correct its own.
    pub now: Timestamp,
}

impl Request for TrafficQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("since={}&now={}", self.since, self.now.as_millis()))
    }
}

/// Who indexes a pack that several replicas receive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IndexRole {
    /// The replica itself.
    #[default]
    Lead,
    /// The lead, whose index arrives in an [`UploadIndex`](super::calls::UploadIndex) call.
    Follower,
}

impl IndexRole {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Lead => "lead",
            Self::Follower => "follower",
        }
    }
}

/// Describes the pack in the body of a push.
#[derive(Debug, Deserialize)]
pub struct PushPackQuery {
    #[serde(default)]
    pub role: IndexRole,
}

impl Request for PushPackQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("role={}", self.role.as_str()))
    }
}

/// Describes the pack in the body of an import.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct PackQuery {
    pub object_format: ObjectFormat,
    #[serde(default)]
    pub role: IndexRole,
}

impl From<ObjectFormat> for PackQuery {
    fn from(object_format: ObjectFormat) -> Self {
        Self { object_format, role: IndexRole::Lead }
    }
}

impl Request for PackQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("object_format={}&role={}", self.object_format, self.role.as_str()))
    }
}

/// The outcome of a transfer, reported to its source when the pin is released.
#[derive(Debug, Deserialize)]
pub struct ReleaseQuery {
    /// Whether the data was corrupt, in which case the source flags its replica.
    #[serde(default)]
    pub corrupt: bool,
}

impl Request for ReleaseQuery {
    fn encode(&self) -> Payload {
        if self.corrupt { Payload::Query("corrupt=true".to_owned()) } else { Payload::None }
    }
}

/// The `service` parameter of Git's smart HTTP protocol.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct ServiceQuery {
    service: String,
}

impl ServiceQuery {
    /// The only service that agents advertise.
    pub fn upload_pack() -> Self {
        Self { service: ReadService::UploadPack.name().to_owned() }
    }
}

impl Request for ServiceQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("service={}", self.service))
    }
}

/// The size that an LFS object must have, and where its transfer starts.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct LfsQuery {
    pub size: u64,
    pub offset: u64,
}

impl Request for LfsQuery {
    fn encode(&self) -> Payload {
        Payload::Query(format!("size={}&offset={}", self.size, self.offset))
    }
}
