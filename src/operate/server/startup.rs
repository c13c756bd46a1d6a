//! Keeps a process alive and observable until its database is available.
//!
//! A process binds its addresses first, so that a bad one fails at once. It then checks the schema
//! and loads its keys, and retries for as long as the database is down. Meanwhile stand-ins answer
//! on those addresses. No component runs before [`Startup::finish`], so nothing can authorize a
//! client.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use trued_api::starting;
use trued_config::Config;
use trued_db::Database;
use trued_db::settings::BackpressureSettings;
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::tls::ServerCertificate;

use crate::error::{ErrorKind, ServerError, format_chain, is_database_outage};
use crate::listeners::ApiListener;
use crate::shutdown::{SHUTDOWN_TIMEOUT, wait_for_signal};
use crate::{database, notify};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Limits opening the database. Later steps need no limit: the pool monitor ends their statements.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long clients wait in the kernel's queue for a start that is merely slow.
const STAND_IN_DELAY: Duration = Duration::from_secs(5);
/// Time allowed for the stand-ins to finish their responses.
const STAND_IN_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between reports to the service manager.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a process from its first step until its components run.
pub(crate) struct Startup {
    /// The tasks of the process.
    pub shutdown: Shutdown,
    stand_ins: Shutdown,
    /// Why the process is not ready.
    reason: watch::Sender<String>,
    /// Cancelled when a step first finds the database down.
    outage: CancellationToken,
}

impl Startup {
    /// Runs a process and handles the first Ctrl-C or SIGTERM. Before [`Self::finish`], the signal
    /// abandons `process`. Afterwards it only cancels [`Shutdown::draining`].
    pub(crate) async fn run(
        process: impl AsyncFnOnce(&Self) -> Result<(), ServerError>,
    ) -> Result<(), ServerError> {
        let shutdown = Shutdown::new();
        let startup = Self {
            stand_ins: Shutdown::child_of(&shutdown.token()),
            shutdown,
            reason: watch::Sender::new("the process is loading its state from the database".into()),
            outage: CancellationToken::new(),
        };

        let finished = startup.stand_ins.draining();
        let interrupted = async {
            wait_for_signal().await;
            startup.shutdown.start_draining();
            if finished.is_cancelled() {
                std::future::pending::<()>().await;
            }
        };
        let keep_alive = async {
            while !finished.is_cancelled() {
                notify::starting(&startup.reason.borrow());
                sleep(NOTIFY_INTERVAL).await;
            }
            std::future::pending::<()>().await;
        };

        let mut process = Box::pin(process(&startup));
        tokio::select! {
            // The signal handlers are installed before the first step runs.
            biased;
            () = interrupted => {}
            () = keep_alive => {}
            result = &mut process => return result,
        }
        notify::stopping(SHUTDOWN_TIMEOUT);
        startup.shutdown.finish(SHUTDOWN_TIMEOUT).await;
        Ok(())
    }

    /// Repeats `step` while it fails because the database is down, and returns any other error at
    /// once. It must be safe to repeat.
    pub(crate) async fn retry<T, F>(&self, mut step: impl FnMut() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        loop {
            match step().await {
                Err(error) if is_database_outage(&error) => self.report(&format_chain(&error)),
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn report(&self, error: &str) {
        let reason = format!("waiting for the database: {error}");
        if self.reason.send_replace(reason.clone()) != reason {
            tracing::warn!("not ready: {reason}");
        }
        self.outage.cancel();
    }

    /// Waits for the database, checks its schema and starts monitoring it.
    pub(crate) async fn open_database(&self, config: &Config) -> anyhow::Result<Database> {
        let url = &config.database.url;
        self.connect(config, || database::open_ready(url)).await
    }

    /// Like [`Self::open_database`], with another way to `open` it.
    pub(crate) async fn connect<F>(
        &self,
        config: &Config,
        open: impl Fn() -> F,
    ) -> anyhow::Result<Database>
    where
        F: Future<Output = anyhow::Result<Database>>,
    {
        database::check_tls_files(&config.database.url)?;
        let no_response = |_| ServerError::new(ErrorKind::Outage, "the server does not respond");
        let attempt = || async { timeout(OPEN_TIMEOUT, open()).await.map_err(no_response)? };
        let db = self.retry(attempt).await?;
        if let Some(file) = &config.database.password_file {
            db.set_password_file(file.clone());
        }
        start_pool_monitor(&db, config.backpressure, &self.shutdown);
        Ok(db)
    }

    /// Stands in for the API and the controller's other listeners.
    pub(crate) fn stand_in_for_api(&self, api: &ApiListener) -> io::Result<()> {
        let routes = starting::api_routes(self.reason.subscribe());
        self.stand_in(Some(&api.listener), |socket, tasks| {
            let transport = api.certificate.clone().into();
            listener::serve(socket, transport, ListenerSettings::default(), routes, tasks)
        })?;
        self.stand_in_for_probes(api.metrics_listener.as_ref())?;
        self.refuse_connections(api.join_listener.as_ref())
    }

    /// Stands in for a `metrics_listen` address.
    pub(crate) fn stand_in_for_probes(&self, socket: Option<&TcpListener>) -> io::Result<()> {
        let routes = starting::probe_routes(self.reason.subscribe());
        self.stand_in(socket, |socket, tasks| {
            listener::serve(socket, Transport::Plain, ListenerSettings::default(), routes, tasks)
        })
    }

    /// Stands in for Git over HTTP.
    pub(crate) fn stand_in_for_git(
        &self,
        socket: Option<&TcpListener>,
        certificate: Option<Arc<ServerCertificate>>,
    ) -> io::Result<()> {
        self.stand_in(socket, |socket, tasks| {
            let routes = starting::git_routes();
            listener::serve(socket, certificate.into(), ListenerSettings::default(), routes, tasks)
        })
    }

    /// Closes each connection of a protocol that needs a key, so that its client does not hang.
    pub(crate) fn refuse_connections(&self, socket: Option<&TcpListener>) -> io::Result<()> {
        self.stand_in(socket, |socket, tasks| {
            let connections = ListenerSettings::default().connections;
            listener::serve_connections(socket, connections, tasks, |_, _, _| async {})
        })
    }

    /// Serves a duplicate of `socket`, so that the address stays bound when the stand-in stops.
    fn stand_in<F>(
        &self,
        socket: Option<&TcpListener>,
        serve: impl FnOnce(TcpListener, Shutdown) -> F,
    ) -> io::Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(socket) = socket else { return Ok(()) };
        let duplicate = TcpListener::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        let serving = serve(duplicate, self.stand_ins.clone());
        let stop = self.stand_ins.token();
        let outage = self.outage.clone();
        self.stand_ins.spawn_once(async move {
            tokio::select! {
                () = stop.cancelled() => return,
                () = outage.cancelled() => {}
                () = sleep(STAND_IN_DELAY) => {}
            }
            serving.await;
        });
        Ok(())
    }

    /// Stops the stand-ins. The caller then starts its components without querying the database.
    pub(crate) async fn finish(&self) {
        self.stand_ins.finish(STAND_IN_STOP_TIMEOUT).await;
    }
}

/// Runs the pool monitor until all other tasks have finished. Attempt results are written during
/// shutdown, and the database may recover in that time.
fn start_pool_monitor(db: &Database, settings: BackpressureSettings, shutdown: &Shutdown) {
    let db = db.clone();
    shutdown.spawn_support("database", move |stop| {
        let db = db.clone();
        async move { db.run_monitor(settings, stop).await }
    });
}
