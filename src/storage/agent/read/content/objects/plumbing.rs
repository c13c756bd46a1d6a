//! Gets the output of git's plumbing from the [pack checker](crate::replica::pack_checker), which
//! is far cheaper than starting git.

use std::path::PathBuf;
use std::sync::Arc;

use trued_git::{GitCommand, UsageMeter};
use trued_model::fleet::ObjectFormat;
use trued_pack::plumbing::Command;
use trued_runtime::memory::Account;

use super::process::Process;
use super::{QueryContext, QueryError};
use crate::replica::pack_checker::PackChecker;

/// The pack checker, for one replica and one client.
pub(super) struct Plumbing {
    checker: Arc<PackChecker>,
    repository: PathBuf,
    format: ObjectFormat,
    account: Account,
}

impl Plumbing {
    /// Returns `None` if the query has objects of its own, which only git sees.
    pub(super) fn new(context: QueryContext<'_>) -> Option<Self> {
        context.object_directory.is_none().then(|| Self {
            checker: Arc::clone(&context.store.pack_checker),
            repository: context.repository.to_owned(),
            format: context.format,
            account: context.account.clone(),
        })
    }

    /// Returns `None` if git must answer.
    pub(super) async fn run(&self, command: Command) -> Option<Process> {
        let checker = Arc::clone(&self.checker);
        let permit = checker.try_admit_read()?;
        let repository = self.repository.clone();
        let format = self.format;
        let meter = UsageMeter::current().unwrap_or_default();
        // The thread owns the permit, because it outlives a cancelled query.
        let output = trued_runtime::blocking::run(move || {
            let _permit = permit;
            checker.run_plumbing(&repository, format, &command, &meter)
        });
        let output = output.await.ok()??;
        let memory = self.account.reserve(output.len()).ok()?;
        Some(Process::finished(output, Some(memory)))
    }
}

/// Starts `git`, unless the pack checker answers the same `command`.
pub(super) async fn start(
    context: QueryContext<'_>,
    command: Option<Command>,
    git: GitCommand,
) -> Result<Process, QueryError> {
    if let Some((plumbing, command)) = Plumbing::new(context).zip(command)
        && let Some(answered) = plumbing.run(command).await
    {
        return Ok(answered);
    }
    Process::start(context, git)
}
