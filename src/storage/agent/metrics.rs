//! The metrics that an agent serves itself, derived from the status that it reports to controllers.

use trued_model::wire::AgentStatus;

trued_runtime::metrics! {
    /// All but `agent_ready` are absent until the agent has a status.
    pub struct AgentMetrics {
        #[metric("agent_ready", "1 once the agent has caught up, while it passes its self-test")]
        ready: Gauge,
        #[metric("agent_fileserver", "1 for the name of the agent's fileserver")]
        fileserver: Gauge[fileserver],
        #[metric("agent_disk_capacity_bytes", "Usable disk capacity")]
        disk_capacity: Gauge[],
        #[metric("agent_disk_used_bytes", "Disk space used")]
        disk_used: Gauge[],
        #[metric("agent_disk_free_bytes", "Disk space for new replicas")]
        disk_free: Gauge[],
        #[metric("agent_git_processes", "Running git processes")]
        git_processes: Gauge[],
        #[metric("agent_saturated", "1 while a limit delays clients")]
        saturated: Gauge[],
        #[metric("agent_background_share_ratio", "Share of the time that clients leave to background work, at least 0.25")]
        background_share: FloatGauge[],
    }
}

impl AgentMetrics {
    /// Lets an alert find the fileserver of a target that no longer responds.
    pub fn set_fileserver(&self, name: &str) {
        self.fileserver.with([name]).set(1);
    }

    pub fn set(&self, status: &AgentStatus) {
        self.ready.set(i64::from(status.self_test_error.is_none() && !status.catching_up));
        self.set_fileserver(&status.fileserver);
        self.disk_capacity.with([]).set(status.capacity.as_i64());
        self.disk_used.with([]).set(status.disk_used.as_i64());
        self.disk_free.with([]).set(status.disk_free.as_i64());
        self.git_processes.with([]).set(status.processes);
        self.saturated.with([]).set(i64::from(status.saturation.is_some()));
        let percent = i32::try_from(status.traffic.background_percent).unwrap_or(0);
        self.background_share.with([]).set(f64::from(percent) / 100.0);
    }
}
