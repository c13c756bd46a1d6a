//! A push coordinator in front of fake agents.

use super::{PushContext, PushCoordinator, PushResult, PushSettings, receive_pack};
use bytes::Bytes;
use futures::StreamExt as _;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_model::client::Client;
use trued_model::refusal::Refusal;
use trued_model::rng::Rng;
use trued_model::units::ByteSize;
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
pub fn coordinator(database: Database) -> PushCoordinator {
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

/// Sends `body` as a push to the test repository.
pub async fn send(fleet: &TestFleet, body: Bytes) -> Result<PushResult, Refusal> {
    let context = PushContext {
        repository: fleet.repository.id,
        client: Client::new("p", [127, 0, 0, 1].into()),
        access_check: None,
    };
    receive_pack(&fleet.coordinator, &context, futures::stream::iter([Ok(body)]).boxed()).await
}

/// Reads the whole report. Panics if the push returned an error instead.
pub async fn read(result: Result<PushResult, Refusal>) -> Vec<u8> {
    let chunks: Vec<Bytes> = result.unwrap().report.map(Result::unwrap).collect().await;
    assert!(!chunks.concat().is_empty(), "the report must not be empty");
    chunks.concat()
}

pub async fn push(fleet: &TestFleet, commands: &[(String, String, &str)]) -> Vec<String> {
    let text = read(send(fleet, request(CAPABILITIES, commands, b"PACKx")).await).await;
    lines(&text)
}
