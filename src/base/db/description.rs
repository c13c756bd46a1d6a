//! Derives the fleet description from the tables, and decides which stored copies it may replace.
//!
//! Changes do not announce themselves. Whoever finds that the policy differs from the last version
//! creates the next one, so no way of changing it can be missed.

pub mod recover;

use std::collections::BTreeMap;

use serde_json::json;
use trued_model::Timestamp;
use trued_model::exception::ExceptionKind;
use trued_model::fleet_description::{DescribedFileserver, FleetDescription, FleetPolicy, Lineage};
use trued_runtime::recovery_key::{Opened, Purpose, RecoveryKeys, Unauthentic};

use crate::access::secrets::{self, Secret};
use crate::policy::{branch_rules, exceptions};
use crate::reconcile::{recovery_hold, revisions};
use crate::storage::lfs::choice;
use crate::storage::mirrors::prefixes;
use crate::{Database, DatabaseError, Result};

/// How often a reader starts over because of a concurrent change.
const MAX_ATTEMPTS: usize = 20;

/// The description of the policy in force.
#[derive(Debug)]
pub struct SignedDescription {
    pub text: String,
    pub content: FleetDescription,
    lineage: Lineage,
}

/// How a stored copy relates to the current description.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyState {
    /// It has the same policy.
    Current,
    /// It is missing, damaged, forged or superseded. No other copy may be replaced.
    Outdated,
    /// It has policy that the database lacks.
    Ahead,
    /// It would be ahead, but its key is unknown.
    Unverifiable,
}

#[derive(sqlx_macros::FromRow)]
struct StoredState {
    now: Timestamp,
    is_held: bool,
    revision: i64,
    rules_version: i64,
    description_digest: String,
    description_versions: String,
    superseded_through: Timestamp,
}

impl StoredState {
    async fn read(db: &Database) -> Result<Self> {
        let sql = r"/* description::state */
            SELECT (SELECT now FROM clock) AS now,
                   COALESCE(recovery_hold, '') = 'policy' AS is_held,
                   (SELECT COALESCE(max(number), 0) FROM revisions) AS revision,
                   (SELECT version FROM branch_rules WHERE id = 1) AS rules_version,
                   description_digest, description_versions, superseded_through
              FROM fleet_settings
             WHERE id = 1";
        db.read(sql).fetch_one().await
    }

    fn lineage(&self) -> Result<Lineage> {
        let created = serde_json::from_str(&self.description_versions).map_err(|error| {
            DatabaseError::InvalidData(format!("description_versions is unreadable: {error}"))
        })?;
        Ok(Lineage { through: self.superseded_through, created })
    }
}

pub async fn lineage(db: &Database) -> Result<Lineage> {
    StoredState::read(db).await?.lineage()
}

/// Describes one fleet.
#[derive(Debug, Clone, Copy)]
pub struct Describer<'a> {
    pub db: &'a Database,
    pub keys: &'a RecoveryKeys,
    pub fleet: &'a str,
}

impl Describer<'_> {
    /// Returns the version of [`Self::current`]. Cheap enough to poll.
    pub async fn version(self) -> Result<Option<Timestamp>> {
        Ok(self.outline().await?.map(|(_, outline)| outline.version))
    }

    /// Returns `None` while the fleet awaits its policy, or this process lacks the fleet's key.
    pub async fn current(self) -> Result<Option<SignedDescription>> {
        for _ in 0..MAX_ATTEMPTS {
            let Some((state, mut content)) = self.outline().await? else { return Ok(None) };
            content.policy.branch_rules = branch_rules::current(self.db).await?;
            if content.policy.branch_rules.version != state.rules_version {
                continue;
            }
            content.policy.files = revisions::files(self.db, state.revision).await?.operator;
            let lineage = state.lineage()?;
            let text = self.keys.sign(Purpose::FleetDescription, self.fleet, &content).ok();
            return Ok(text.map(|text| SignedDescription { text, content, lineage }));
        }
        Err(unsettled())
    }

    /// Compares a stored copy with `current`, and puts the fleet on hold if the copy is ahead.
    ///
    /// Read the copy first. Otherwise a concurrent change would make it seem ahead.
    pub async fn check(self, current: &SignedDescription, copy: Option<&str>) -> Result<CopyState> {
        let Some(copy) = copy else { return Ok(CopyState::Outdated) };
        // A newer trued may have written a policy that this one cannot parse.
        let found: FleetDescription<serde_json::Value> =
            match self.keys.open(Purpose::FleetDescription, self.fleet, copy.as_bytes()) {
                Ok(Opened::Authentic { content, .. }) => content,
                Ok(Opened::Unauthentic {
                    content: FleetDescription { version, .. },
                    reason: Unauthentic::UnknownKey(_),
                }) if !current.lineage.includes(version) => return Ok(CopyState::Unverifiable),
                Ok(Opened::Unauthentic { .. }) | Err(_) => return Ok(CopyState::Outdated),
            };

        if found.version == current.content.version {
            return Ok(CopyState::Current);
        }
        if current.lineage.includes(found.version) {
            return Ok(CopyState::Outdated);
        }
        if found.policy == json!(current.content.policy) {
            // The database has lost only the number of the version.
            self.db.write(recover::SUPERSEDE).bind(found.version).execute().await?;
            return Ok(CopyState::Current);
        }
        recovery_hold::begin(self.db).await?;
        Ok(CopyState::Ahead)
    }

    /// Returns the description without the files and the branch rules, which can be large. Their
    /// numbers in the state stand for them.
    async fn outline(self) -> Result<Option<(StoredState, FleetDescription)>> {
        let Ok(key) = self.keys.signing_key() else { return Ok(None) };
        for _ in 0..MAX_ATTEMPTS {
            let state = StoredState::read(self.db).await?;
            if state.is_held {
                return Ok(None);
            }
            let seed = secrets::find(self.db, Secret::SshHostKey).await?;
            let sealed = seed.map(|seed| self.keys.seal(Purpose::SshHostKey, &seed));
            let Ok(ssh_host_key) = sealed.transpose() else { return Ok(None) };
            let mut exceptions = exceptions::all(self.db).await?;
            exceptions.retain(|exception| exception.effect.kind() != ExceptionKind::Debug);
            let fileservers = fileservers(self.db).await?;
            let mirrored_prefixes = prefixes::all(self.db).await?;
            let policy = FleetPolicy {
                exceptions,
                fileservers,
                ssh_host_key,
                mirrored_prefixes,
                lfs_store: Some(choice::read(self.db).await?),
                ..FleetPolicy::default()
            };

            let inputs = json!([key, state.revision, state.rules_version, policy]).to_string();
            let digest = blake3::hash(inputs.as_bytes()).to_hex().to_string();
            if let Some(version) = state.lineage()?.current()
                && digest == state.description_digest
            {
                return Ok(Some((state, FleetDescription { version, policy })));
            }
            create_version(self.db, &state, &digest).await?;
        }
        Err(unsettled())
    }
}

fn unsettled() -> DatabaseError {
    DatabaseError::Rejected("cannot describe the fleet while its policy keeps changing".to_owned())
}

/// Does nothing if `state` is out of date, so that an older policy never gets a newer version.
async fn create_version(db: &Database, state: &StoredState, digest: &str) -> Result<()> {
    let mut lineage = state.lineage()?;
    lineage.advance(state.now);
    let versions = json!(lineage.created).to_string();
    db.write(
        r"/* description::create_version */
          UPDATE fleet_settings
             SET description_digest = $1,
                 description_versions = $2,
                 superseded_through = $3
           WHERE id = 1 AND description_versions = $4 AND superseded_through = $5",
    )
    .bind(digest)
    .bind(&versions)
    .bind(lineage.through)
    .bind(&state.description_versions)
    .bind(state.superseded_through)
    .execute()
    .await?;
    Ok(())
}

/// A fileserver with one of its labels, if it has any.
#[derive(sqlx_macros::FromRow)]
struct FileserverRow {
    name: String,
    rack: String,
    zone: Option<String>,
    weight: i64,
    key: Option<String>,
    value: Option<String>,
}

async fn fileservers(db: &Database) -> Result<BTreeMap<String, DescribedFileserver>> {
    let sql = r"/* description::fileservers */
        SELECT f.name, r.name AS rack, r.zone, f.weight, l.key, l.value
          FROM fileservers f
          JOIN racks r ON r.id = f.rack_id
          LEFT JOIN fileserver_labels l ON l.fileserver_id = f.id
         WHERE f.intent <> 'retire'";
    let rows: Vec<FileserverRow> = db.read(sql).fetch_all().await?;
    let mut described = BTreeMap::new();
    for FileserverRow { name, rack, zone, weight, key, value } in rows {
        let new = DescribedFileserver { rack, zone, weight, ..DescribedFileserver::default() };
        described.entry(name).or_insert(new).labels.0.extend(key.zip(value));
    }
    Ok(described)
}
