//! The steps of `trued backup restore --all` that precede and follow the repositories.

use super::Restorer;
use crate::failure::{CliError, Exit};
use crate::output;
use trued_api_types::{FinishRestore, RestorePolicy, RestorePolicyRequest};

impl Restorer<'_> {
    /// Puts the policy of the lost `fleet` in force, unless an earlier run has.
    pub(super) async fn restore_policy(&self, fleet: &str) -> anyhow::Result<()> {
        let description = trued_backup::description::read(&self.source.store, fleet).await?;
        let description = description.ok_or_else(|| {
            let message = format!("nothing was restored: the backups of {fleet} have no policy");
            CliError::new(Exit::Failed, message).hint(
                "apply your goals, set the branch rules and label the fileservers; then pass \
                 --keep-policy",
            )
        })?;
        let request = RestorePolicyRequest {
            fleet: fleet.to_owned(),
            description,
            allow_unauthenticated: self.args.source.allow_unauthenticated,
            dry_run: self.args.change.dry_run,
        };
        print_progress(&self.client.call_with(RestorePolicy, &request).await?.message);
        Ok(())
    }

    /// Tells the fleet that no repository is outstanding.
    pub(super) async fn finish(&self) -> anyhow::Result<()> {
        let response = self.client.call(FinishRestore).await?;
        if response.changed {
            print_progress(&response.message);
        }
        Ok(())
    }
}

fn print_progress(message: &str) {
    for line in message.lines() {
        eprintln!("{}", output::escape_control_chars(line));
    }
}
