//! Runs only the agents of a stopped local fleet, for commands that read its disks.

use std::time::Duration;

use trued_config::ConfigLayers;
use trued_db::Database;
use trued_db::topology::fileservers;
use trued_db::topology::fleet::FleetIdentity;
use trued_model::grant::Role;
use trued_runtime::shutdown::Shutdown;

use super::child::AgentSupervisor;
use super::directory::DataDirectory;
use super::readiness::wait_until_serving;
use super::{LocalFleetOptions, READY_TIMEOUT, fleet, share_of_disk};
use crate::credentials;

/// Time allowed for the agents to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The running agents of a local fleet. They also exit when this process does.
#[derive(Debug)]
pub struct LocalAgents {
    shutdown: Shutdown,
    _data: DataDirectory,
}

impl LocalAgents {
    /// Starts the agents and registers the fleet's components in `db`, which must be migrated but
    /// may be empty. Returns `None` if `trued up` is running, or has never run in the directory.
    /// Rejects a database that belongs to another fleet.
    pub async fn start(
        layers: &ConfigLayers,
        options: &LocalFleetOptions,
        db: &Database,
    ) -> anyhow::Result<Option<Self>> {
        if !DataDirectory::is_stopped(&options.data) {
            return Ok(None);
        }
        let data = DataDirectory::acquire(&options.data)?;
        let first = credentials::read(&data.credentials_path(fleet::FIRST_AGENT), Role::Agent)?;
        let Some(checksum_key) = first.checksum_key else { return Ok(None) };
        let identity = FleetIdentity { fleet_id: first.fleet, checksum_key };
        let identity = trued_db::topology::fleet::ensure(db, &identity).await?;

        let agents = fleet::prepare(db, &identity, &data, options.size(), None).await?.agents;
        // Otherwise their restored replicas would not count until a controller has compared them.
        for fileserver in fileservers::active(db).await? {
            if fileserver.seen_at.is_none() {
                fileservers::mark_countable(db, fileserver.id).await?;
            }
        }

        let capacity = share_of_disk(data.path(), agents.len())?;
        let shutdown = Shutdown::new();
        AgentSupervisor::new(agents.clone(), options, capacity, layers)?.start(&shutdown)?;
        // The caller reports an agent that does not start as unreachable.
        let ports: Vec<_> = agents.iter().map(|agent| agent.port).collect();
        wait_until_serving(&ports, READY_TIMEOUT).await;
        Ok(Some(Self { shutdown, _data: data }))
    }

    /// Stops the agents and unlocks the data directory.
    pub async fn stop(self) {
        self.shutdown.finish(STOP_TIMEOUT).await;
    }
}
