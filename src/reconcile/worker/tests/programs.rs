//! Tests of which program an exec attempt runs, and when.

use super::*;
use crate::ProgramSettings;
use crate::barrier::WriteBarrier;
use crate::outcome::StepOutcome;
use crate::steps::{self, StepContext};
use crate::testing::{FailingRecheck, WorkerTestFleet};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_rpc::CallControl;

/// Makes the repair name another configured program, for workers that are created afterwards.
fn swap_program(fleet: &mut WorkerTestFleet) {
    let command = ["/bin/sh", "-c", "echo other"].map(str::to_owned).to_vec();
    fleet.programs.insert("other".into(), ProgramSettings { command, harmless: false });
    Arc::make_mut(fleet.repairs.by_name.get_mut("tell").unwrap()).program = Some("other".into());
}

on_each_engine! {
    async fn attempt_is_stale_once_its_repair_names_another_program(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        fleet.enqueue_exec("echo planned", secs(60)).await;
        swap_program(&mut fleet);
        let expected = RecordedOutcome::new("stale", "repair tell runs another program now");
        assert_eq!(fleet.run_until_idle().await, expected);
    }

    async fn revision_after_the_recheck_does_not_change_the_program(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        fleet.enqueue_exec("echo planned", secs(60)).await;
        let validated = fleet.worker(fast_settings()).definitions.current();
        swap_program(&mut fleet);
        let worker = fleet.worker(fast_settings());
        let attempt = attempts::live(fleet.db()).await.unwrap().remove(0);
        let (progress, _progress_rx) = watch::channel(None);
        let cancel = CancellationToken::new();
        let control = CallControl { cancel, idle_timeout: secs(60), progress };
        let barrier = WriteBarrier::default();
        let step = StepContext {
            worker: &worker,
            attempt: &attempt,
            definitions: &validated,
            rules: &crate::strict_rules::StrictRules::default(),
            control: &control,
            barrier: &barrier,
            cadence: None,
            target: &std::sync::OnceLock::new(),
        };
        assert_eq!(steps::run(step).await, Ok(StepOutcome::succeeded("planned")));
    }

    async fn program_waits_for_recheck(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        fleet.enqueue_exec("echo ran", secs(60)).await;
        let mut worker = fleet.worker(fast_settings());
        worker.recheck = Arc::new(FailingRecheck);
        let stop = fleet.start(worker);
        fleet.wait_until_idle().await;
        stop.cancel();
        let expected = RecordedOutcome::new("cancelled", "cannot recheck the finding against its goal");
        assert_eq!(fleet.last_result().await, expected);
    }
}
