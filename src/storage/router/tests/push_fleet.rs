//! A push coordinator in front of fake agents that accept pushes.

use futures::StreamExt as _;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_model::client::Client;
use trued_model::rng::Rng;
use trued_model::units::ByteSize;
use trued_replication::push::{PushContext, PushCoordinator, PushSettings, receive_pack};
use trued_testkit::agent::push::client::{CAPABILITIES, lines, request};
use trued_testkit::agent::push::{PushAgents, checksum_key, router_client, start_agents};

/// Dereferences to its agents.
pub struct TestFleet {
    agents: PushAgents,
    pub coordinator: Arc<PushCoordinator>,
}

impl Deref for TestFleet {
    type Target = PushAgents;

    fn deref(&self) -> &PushAgents {
        &self.agents
    }
}

/// Starts the given number of fileservers, each with one replica.
pub async fn fleet(scratch: ScratchDatabase, count: u8) -> TestFleet {
    let agents = start_agents(scratch, count).await;
    let coordinator = Arc::new(coordinator(agents.db().clone()));
    TestFleet { agents, coordinator }
}

/// Returns a coordinator with short timeouts.
fn coordinator(database: Database) -> PushCoordinator {
    let settings = PushSettings {
        max_ref_updates: 1_000,
        max_pack_size: ByteSize::mib(1),
        queue_timeout: Duration::from_secs(4),
        stall_timeout: Duration::from_millis(300),
        rpc_timeout: Duration::from_secs(2),
        straggler_timeout: Duration::from_secs(1),
        keepalive_interval: Duration::from_millis(50),
        record_timeout: Duration::from_secs(10),
        ..PushSettings::default()
    };
    let defaults = PushCoordinator::for_server(
        "r",
        database,
        router_client(),
        checksum_key(),
        |_, _| Some(Duration::from_mins(2)),
        Arc::new(Rng::new(1)),
    );
    PushCoordinator { settings, ..defaults }
}

/// Pushes to the test repository and returns the lines of the report.
pub async fn push(fleet: &TestFleet, commands: &[(String, String, &str)]) -> Vec<String> {
    let context = PushContext {
        repository: fleet.repository.id,
        client: Client::new("p", [127, 0, 0, 1].into()),
        access_check: None,
    };
    let body = futures::stream::iter([Ok(request(CAPABILITIES, commands, b"PACKx"))]).boxed();
    let result = receive_pack(&fleet.coordinator, &context, body).await.unwrap();
    let report: Vec<_> = result.report.map(Result::unwrap).collect().await;
    lines(&report.concat())
}
