//! The program that takes Git clients' requests and picks fileservers: a read goes to one good copy, and to the
//! next one where that fails.
//!
//! It keeps nothing: what it knows is SQL's, asked for each request, or what its own traffic taught it of fileservers.
//! Any number may run. It repairs nothing, and what it saw is an observation, never a verdict.

pub mod authorize;
pub mod choose;
pub mod create;
pub mod detector;
pub mod diagnosis;
pub mod hold;
pub mod http;
pub mod names;
pub mod push;
pub mod reads;
pub mod replay;
pub mod views;

use crate::database::Database;
use crate::fleet::Agents;
use crate::model::chance::Chance;
use crate::model::hidden_refs::HiddenRefs;
use crate::model::wire::read::Filter;
use crate::shutdown::Shutdown;
use crate::telemetry::metrics::router::RouterMetrics;
use crate::tls::Certificate;
use authorize::Authorizer;
use create::Creator;
use names::Names;
use reads::Reads;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use views::Views;

/// Bounds and habits of one router.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Its name among the fleet's parts.
    pub name: String,
    /// The rack that it stands in; empty: none.
    pub rack: String,
    /// Requests at a time.
    pub requests: usize,
    /// Longest time to the first byte of a read.
    pub deadline: Duration,
    /// Longest time of one try while there are others.
    pub patience: Duration,
    /// Load average, in thousandths, from which a fileserver comes last.
    pub overload: i64,
    /// How long a client may pause while uploading a push.
    pub gone_after: Duration,
    /// How long reads go on without SQL.
    pub sql_away: Duration,
    /// Repositories whose rows are remembered for that.
    pub remembered: usize,
    /// Filters that partial clones may ask for.
    pub filters: Vec<Filter>,
    /// Refs hidden from Git clients.
    pub hidden_refs: HiddenRefs,
    /// How long a client may accept no response data before it is disconnected.
    pub send_timeout: Duration,
    /// Copies of a repository that its first push makes; 0: none is made so.
    pub creates: u32,
    /// Percent of a disk that new copies may fill.
    pub fill_limit: i64,
}

/// What a router is made of.
pub struct Router {
    /// Bounds and habits.
    pub settings: Settings,
    /// The fleet's memory.
    pub database: Database,
    /// Calls agents in the router's name.
    pub agents: Agents,
    /// Who may.
    pub authorizer: Authorizer,
    /// How it takes pushes.
    pub pushing: Arc<push::Pushing>,
    /// What it counts.
    pub metrics: Arc<RouterMetrics>,
    /// Spreads equals.
    pub chance: Arc<Chance>,
    /// What it shows to clients, who speak TLS then.
    pub certificate: Option<Arc<Certificate>>,
}

impl Router {
    /// Starts to serve, to look after fileservers that are offline, and to tell what it saw. What is
    /// returned knows whether reads go on while SQL is away.
    pub fn start(self, shutdown: &Shutdown, listener: TcpListener) -> Arc<Names> {
        let Self { settings, database, agents, authorizer, pushing, metrics, chance, certificate } = self;
        let settings = Arc::new(settings);
        let views = Arc::new(Views::new(agents.clone(), Arc::clone(&metrics)));
        let names = Arc::new(Names::new(database.clone(), &settings, Arc::clone(&metrics)));
        // There is one router to it: nobody else has set them.
        let _ = pushing.names.set(Arc::clone(&names));
        let _ = pushing.views.set(Arc::clone(&views));
        let authorizer = Arc::new(authorizer);
        let creator = Creator {
            database: database.clone(),
            agents: agents.clone(),
            copies: settings.creates,
            fill_limit: settings.fill_limit,
            chance: Arc::clone(&chance),
        };
        let reads = Arc::new(Reads {
            suspects: Arc::new(diagnosis::SuspectReplicas::new(agents.clone(), shutdown.clone())),
            settings: Arc::clone(&settings),
            agents,
            views: Arc::clone(&views),
            names: Arc::clone(&names),
            metrics: Arc::clone(&metrics),
            chance: Arc::clone(&chance),
        });
        let beaten = Arc::clone(&views);
        shutdown.spawn("heartbeat", move |stop| views::beat(Arc::clone(&beaten), Arc::clone(&chance), stop));
        let (name, rack) = (settings.name.clone(), settings.rack.clone());
        shutdown.spawn("report", move |stop| {
            views::report(Arc::clone(&views), database.clone(), name.clone(), rack.clone(), stop)
        });
        let watched = Arc::clone(&authorizer);
        shutdown.spawn("tokens", move |stop| authorize::watch(Arc::clone(&watched), stop));
        let front =
            http::Front::new(&settings, Arc::clone(&names), authorizer, creator, reads, pushing, metrics);
        shutdown.spawn_once(http::serve(listener, certificate, front, shutdown.clone()));
        names
    }
}

#[cfg(test)]
mod tests;
