//! Composes the sections that other crates declare.

use std::collections::BTreeMap;

use trued_agent::{AdmissionSettings, AgentSettings, FetchCacheSettings, OperationLogSettings};
use trued_api::settings::{HttpSettings, JoinSettings};
use trued_controller::{
    BackgroundScanSettings, DispatchSettings, FleetSettings, GoalsSettings, HeartbeatSettings,
    RetentionSettings, WebhookSettings,
};
use trued_db::settings::{BackpressureSettings, DatabaseSettings};
use trued_jwt::JwtSettings;
use trued_model::settings::Field;
use trued_notify::RedisSettings;
use trued_replication::push::PushSettings;
use trued_router::{LfsSettings, RouteCacheSettings, RouterSettings, SshSettings};
use trued_runtime::telemetry::TelemetrySettings;
use trued_upstream::OutboundSettings;
use trued_worker::{
    BackupSettings, ProgramSettings, QueueSettings, RecoverySettings, WorkerSettings,
};

/// The complete configuration, with one field per section.
#[derive(Debug, Clone, Default)]
pub struct Config {
    pub database: DatabaseSettings,
    pub http: HttpSettings,
    pub join: JoinSettings,
    pub goals: GoalsSettings,
    pub fleet: FleetSettings,
    pub heartbeat: HeartbeatSettings,
    pub dispatch: DispatchSettings,
    pub worker: WorkerSettings,
    pub queue: QueueSettings,
    pub redis: RedisSettings,
    pub backpressure: BackpressureSettings,
    pub background_scan: BackgroundScanSettings,
    pub retention: RetentionSettings,
    pub push: PushSettings,
    pub router: RouterSettings,
    pub ssh: SshSettings,
    pub jwt: JwtSettings,
    pub route_cache: RouteCacheSettings,
    pub agent: AgentSettings,
    pub fetch_cache: FetchCacheSettings,
    pub admission: AdmissionSettings,
    pub operation_log: OperationLogSettings,
    pub backup: BackupSettings,
    pub recovery: RecoverySettings,
    pub lfs: LfsSettings,
    pub telemetry: TelemetrySettings,
    pub outbound: OutboundSettings,
    /// The `[programs.NAME]` sections, by name.
    pub programs: BTreeMap<String, ProgramSettings>,
    /// The `[webhooks.NAME]` sections, sorted by name.
    pub webhooks: Vec<WebhookSettings>,
}

impl Config {
    /// Returns each section's name and keys, in the order of `trued config show` and the reference.
    pub(crate) fn sections(&mut self) -> Vec<(&'static str, Vec<Field<'_>>)> {
        vec![
            ("database", self.database.fields()),
            ("http", self.http.fields()),
            ("join", self.join.fields()),
            ("goals", self.goals.fields()),
            ("fleet", self.fleet.fields()),
            ("heartbeat", self.heartbeat.fields()),
            ("dispatch", self.dispatch.fields()),
            ("worker", self.worker.fields()),
            ("queue", self.queue.fields()),
            ("redis", self.redis.fields()),
            ("backpressure", self.backpressure.fields()),
            ("background_scan", self.background_scan.fields()),
            ("retention", self.retention.fields()),
            ("push", self.push.fields()),
            ("router", self.router.fields()),
            ("ssh", self.ssh.fields()),
            ("jwt", self.jwt.fields()),
            ("route_cache", self.route_cache.fields()),
            ("agent", self.agent.fields()),
            ("fetch_cache", self.fetch_cache.fields()),
            ("admission", self.admission.fields()),
            ("operation_log", self.operation_log.fields()),
            ("backup", self.backup.fields()),
            ("recovery", self.recovery.fields()),
            ("lfs", self.lfs.fields()),
            ("telemetry", self.telemetry.fields()),
            ("outbound", self.outbound.fields()),
        ]
    }

    /// Returns the field of a key such as `http.listen`.
    pub(crate) fn field(&mut self, name: &str) -> Option<Field<'_>> {
        let (section, key) = name.split_once('.')?;
        let (_, fields) = self.sections().into_iter().find(|(known, _)| *known == section)?;
        fields.into_iter().find(|field| field.key.name == key)
    }
}
