//! `trued repo import` and `create`. The API plans the placement, the content goes directly to the
//! agents, and their receipts go back to the API.
//!
//! The source is read once and streamed to all agents concurrently. A stalled agent is dropped. The
//! import continues while a quorum remains, and missing replicas become findings. Running the
//! command again resumes the import. An unusable source is rejected without affecting the others.
//!
//! A URL is cloned to a temporary directory first. LFS objects are copied last.

mod lfs;
mod remote;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use futures::stream::BoxStream;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use trued_admin::upload::source::{self, ImportSource, RefSnapshot};
use trued_admin::upload::{self, ImportRetryState, Replan, UploadProgress, find, stream};
use trued_api_types::{
    ChangeResponse, CompareResponse, FinishImportRequest, ImportPlan, ImportTarget,
    PlanImportRequest, RepositoryDetails,
};
use trued_model::fleet::ObjectFormat;
use trued_model::humanize::format_count;
use trued_rpc::{CallError, Importer};
use trued_upstream::lfs::find_pointers;
use trued_upstream::{Upstream, UpstreamUrl};

use super::args::{ChangeArgs, GlobalArgs, ImportArgs, OutputFormat};
use super::client::ApiClient;
use super::failure::{CliError, Exit, format_chain};
use super::output::{self, size};
use crate::remedy;
use remote::RemoteAccess;

/// Result of importing one source.
#[derive(Debug, Clone, Serialize)]
pub struct ImportOutcome {
    /// Path or URL of the source.
    pub source: String,
    /// Repository name. Empty for a path that was skipped.
    pub name: String,
    /// One of `imported`, `populated` (existed but was empty), `exists` (already imported),
    /// `planned` (dry run) or `refused`.
    pub outcome: &'static str,
    /// Repository ID.
    pub id: Option<i64>,
    /// Number of replicas created.
    pub replicas: usize,
    /// Replication factor, or 0 if nothing was created. Missing replicas are added when there is
    /// capacity.
    pub replication_factor: u32,
    /// Number of eligible fileservers, or `None` if placement did not run.
    #[serde(skip)]
    pub eligible_fileservers: Option<u32>,
    /// Additional details.
    pub message: String,
    /// Why the repository lacks some of its Git LFS objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// State shared by all imports of one command.
struct ImportSession<'a> {
    client: ApiClient,
    importer: Importer,
    git: &'a source::SourceGit,
    replicas: Option<u32>,
    change: &'a ChangeArgs,
    skip_lfs: bool,
}

/// Imports one local repository as `name`, without its LFS objects. Prints only progress.
///
/// # Errors
/// Fails if the source is unusable, `name` exists with other content, or the API is unreachable.
pub(crate) async fn import_local(
    client: &ApiClient,
    path: &Path,
    name: &str,
    replicas: Option<u32>,
    change: &ChangeArgs,
    git_memory: Option<u64>,
) -> anyhow::Result<ImportOutcome> {
    let client = client.clone();
    let importer = Importer::new()?;
    let git = source::SourceGit::new()?.with_memory_limit(git_memory);
    let session = ImportSession { client, importer, git: &git, replicas, change, skip_lfs: true };
    session.import_path(path, name, None).await
}

/// Imports the given URLs and all repositories under the given paths.
///
/// # Errors
/// Fails if the API is unreachable. A rejected or skipped source, or a missing LFS object, only
/// sets exit code 1.
pub async fn run(global: &GlobalArgs, args: ImportArgs) -> anyhow::Result<Exit> {
    let (paths, urls) = remote::split_sources(&args.paths)?;
    let git = source::SourceGit::new()?.with_memory_limit(crate::settings::git_memory(global)?);
    // Git has its own process group, so a signal would leave it and its clone behind.
    let result = tokio::select! {
        biased;
        Ok(()) = remote::interrupted(), if !urls.is_empty() => {
            Err(CliError::new(Exit::Failed, "interrupted; repeat the command to resume").into())
        }
        result = Box::pin(import_all(global, &args, &git, &paths, &urls)) => result,
    };
    // The wait is limited because a persistent SSH connection can keep git's stderr open.
    let _ = tokio::time::timeout(Duration::from_secs(5), git.git().wait_for_reaper()).await;
    result
}

async fn import_all(
    global: &GlobalArgs,
    args: &ImportArgs,
    git: &source::SourceGit,
    paths: &[PathBuf],
    urls: &[UpstreamUrl],
) -> anyhow::Result<Exit> {
    let find::FoundRepositories { repositories, skipped } = find::search(paths)?;
    let local = repositories.iter().cloned();
    let remote =
        urls.iter().map(|url| (PathBuf::from(url.as_str()), url.default_name().to_owned()));
    let full_name = |name| format!("{}{}", args.prefix, args.name.clone().unwrap_or(name));
    let named: Vec<(PathBuf, String)> =
        local.chain(remote).map(|(source, name)| (source, full_name(name))).collect();
    if args.name.is_some() && named.len() > 1 {
        let message =
            format!("--name requires a single repository, but {} were found", named.len());
        return Err(CliError::usage(message).into());
    }
    let imports = ImportSession {
        client: ApiClient::new(global)?,
        importer: Importer::new()?,
        git,
        replicas: args.replicas,
        change: &args.change,
        skip_lfs: args.skip_lfs,
    };
    let access = (!urls.is_empty()).then(|| RemoteAccess::new(global, args, git)).transpose()?;
    let collisions = find::name_collisions(&named);
    let mut outcomes = Vec::new();
    for (path, reason) in skipped {
        let outcome = rejected_outcome(&path, "", &CliError::new(Exit::Failed, reason).into());
        if global.output == OutputFormat::Table {
            print_outcome(&outcome);
        }
        outcomes.push(outcome);
    }
    let mut api_error = None;
    for (index, (path, name)) in named.iter().enumerate() {
        let url = index.checked_sub(repositories.len()).and_then(|index| urls.get(index));
        let outcome = match (collisions.get(path.as_path()), url.zip(access.as_ref())) {
            (Some(other), _) => Err(name_collision_error(name, other).into()),
            (None, Some((url, access))) => imports.import_url(url, name, access).await,
            (None, None) => imports.import_path(path, name, None).await,
        };
        let outcome = match outcome {
            Ok(outcome) => outcome,
            // The API is unreachable, so the remaining sources would fail too.
            Err(error) if super::failure::exit_code_of(&error) == Exit::Unreachable => {
                api_error = Some(error);
                break;
            }
            Err(error) => rejected_outcome(path, name, &error),
        };
        if global.output == OutputFormat::Table {
            print_outcome(&outcome);
        }
        outcomes.push(outcome);
    }
    let failed = outcomes.iter().filter(|entry| entry.outcome == "refused").count();
    // Report the completed imports even if the API became unreachable afterwards.
    if global.output != OutputFormat::Table && (api_error.is_none() || !outcomes.is_empty()) {
        output::print_value(
            global.output,
            &serde_json::json!({ "imports": outcomes }),
            String::new,
        )?;
    }
    api_error.map_or(Ok(()), Err)?;
    if failed > 0 {
        eprintln!("{failed} of {} were rejected", outcomes.len());
        return Ok(Exit::Failed);
    }
    let is_complete = outcomes.iter().all(|entry| entry.warning.is_none());
    Ok(if is_complete { Exit::Done } else { Exit::Failed })
}

/// Creates an empty repository by importing empty content.
///
/// # Errors
/// Fails if the name is taken or the API is unreachable.
pub async fn create(
    global: &GlobalArgs,
    name: &str,
    format: ObjectFormat,
    replication_factor: Option<u32>,
    change: &ChangeArgs,
) -> anyhow::Result<Exit> {
    if let Some(created) = create_empty(global, name, format, replication_factor, change).await? {
        output::print_value(global.output, &created, || super::repo::render(&created))?;
    }
    Ok(Exit::Done)
}

/// Creates an empty repository and returns it. A dry run prints the plan instead.
pub(crate) async fn create_empty(
    global: &GlobalArgs,
    name: &str,
    format: ObjectFormat,
    replication_factor: Option<u32>,
    change: &ChangeArgs,
) -> anyhow::Result<Option<RepositoryDetails>> {
    let client = ApiClient::new(global)?;
    let importer = Importer::new()?;
    let content = RefSnapshot::empty(format);
    let (name, dry_run) = (name.to_owned(), change.dry_run);
    let request = PlanImportRequest {
        name,
        object_format: format,
        replication_factor,
        bytes: 0,
        client_key: importer.public_key(),
        full: Vec::new(),
        dry_run,
    };
    let mut plan: ImportPlan = client.post(&["imports"], &request).await?;
    if dry_run {
        output::print_message(
            global.output,
            &format!("{} would be created on {}", request.name, format_planned_fileservers(&plan)),
        )?;
        return Ok(None);
    }
    let mut retry_state = ImportRetryState::from(request);
    let repository = loop {
        let all: Vec<_> = plan.replicas.iter().collect();
        match publish_and_finish(&client, &importer, &plan, &content, &all, change.reason.clone())
            .await
        {
            Ok(repository) => break repository,
            Err(error) => plan = replan(&client, &mut retry_state, error).await?,
        }
    };
    Ok(Some(repository))
}

impl ImportSession<'_> {
    async fn import_url(
        &self,
        url: &UpstreamUrl,
        name: &str,
        access: &RemoteAccess,
    ) -> anyhow::Result<ImportOutcome> {
        // Report an unreachable API or a rejected API token before a long download.
        let empty = RefSnapshot::empty(ObjectFormat::Sha1);
        self.compare(name, &empty).await?;
        eprintln!("{name}: cloning {url}");
        let (upstream, clone) = access.clone_mirror(url).await?;
        let outcome = self.import_path(clone.path(), name, Some(&upstream)).await?;
        Ok(ImportOutcome { source: url.to_string(), ..outcome })
    }

    /// Imports a local repository. Its LFS objects come from `upstream`, if it is a clone of one.
    async fn import_path(
        &self,
        path: &Path,
        name: &str,
        upstream: Option<&Upstream>,
    ) -> anyhow::Result<ImportOutcome> {
        let source = ImportSource::open(self.git, path).await?;
        let content = source.content().await?;
        let imported = self.import(path, name, &source, &content).await?;
        if self.skip_lfs || self.change.dry_run {
            return Ok(imported);
        }
        let copied = self.copy_lfs(name, source.directory(), &content.tips, upstream).await;
        let warning = copied.err().map(|error| {
            format!(
                "LFS objects were left behind: {}. Repeat the import to copy them, or pass \
                 --skip-lfs",
                output::escape_control_chars(&format_chain(&error))
            )
        });
        if let Some(warning) = &warning {
            eprintln!("warning: {name}: {warning}");
        }
        Ok(ImportOutcome { warning, ..imported })
    }

    async fn copy_lfs(
        &self,
        name: &str,
        directory: &Path,
        tips: &[String],
        upstream: Option<&Upstream>,
    ) -> anyhow::Result<()> {
        let objects = find_pointers(self.git.git(), directory, tips, &[], &|| {}).await?;
        let objects = crate::lfs::missing(&self.client, name, &objects).await?;
        if !objects.is_empty() {
            let count = i64::try_from(objects.len()).unwrap_or(i64::MAX);
            eprintln!("{name}: copying {}", format_count(count, "LFS object"));
        }
        Box::pin(lfs::copy(&self.client, name, &objects, directory, upstream)).await
    }

    async fn import(
        &self,
        path: &Path,
        name: &str,
        source: &ImportSource,
        content: &RefSnapshot,
    ) -> anyhow::Result<ImportOutcome> {
        match self.compare_existing(path, name, content).await? {
            ExistingRepository::Absent => {}
            ExistingRepository::Same(existing) => return Ok(existing),
            ExistingRepository::Empty => return self.populate(path, name, source, content).await,
        }
        let request = PlanImportRequest {
            name: name.to_owned(),
            object_format: content.format,
            replication_factor: self.replicas,
            bytes: source.bytes(),
            client_key: self.importer.public_key(),
            full: Vec::new(),
            dry_run: self.change.dry_run,
        };
        let mut plan: ImportPlan = self.client.post(&["imports"], &request).await?;
        let base = ImportOutcome {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "planned",
            id: None,
            replicas: plan.replicas.len(),
            replication_factor: plan.replication_factor,
            eligible_fileservers: None,
            warning: None,
            message: format!("{}, on {}", size(source.bytes()), format_planned_fileservers(&plan)),
        };
        if self.change.dry_run {
            return Ok(base);
        }
        let mut retry_state = ImportRetryState::from(request);
        let progress = ImportProgress::new(name, source.bytes());
        let repository = loop {
            match self.upload_and_publish(source, content, &plan, &progress).await {
                Ok(repository) => break repository,
                Err(error) => {
                    plan = replan(&self.client, &mut retry_state, error).await?;
                }
            }
        };
        progress.finish();
        Ok(ImportOutcome {
            outcome: "imported",
            id: Some(repository.id.0),
            replicas: repository.replicas.len(),
            eligible_fileservers: u32::try_from(plan.replicas.len()).ok(),
            message: format_replica_fileservers(&repository),
            ..base
        })
    }

    /// Streams a source to the planned fileservers and publishes the replicas.
    async fn upload_and_publish(
        &self,
        source: &ImportSource,
        content: &RefSnapshot,
        plan: &ImportPlan,
        progress: &ImportProgress,
    ) -> anyhow::Result<RepositoryDetails> {
        let staged = match stream::to_all(source, content, plan, &self.importer, progress).await {
            Ok(staged) => staged,
            Err(error) => {
                self.abandon_if_corrupt(plan, &error).await?;
                return Err(error);
            }
        };
        progress.phase("publishing");
        publish_and_finish(
            &self.client,
            &self.importer,
            plan,
            content,
            &staged,
            self.change.reason.clone(),
        )
        .await
    }

    /// Abandons the plan if the source is corrupt. After any other error the import can be resumed.
    async fn abandon_if_corrupt(
        &self,
        plan: &ImportPlan,
        error: &anyhow::Error,
    ) -> anyhow::Result<()> {
        if error.is::<stream::CorruptSourceError>() {
            let path = ["imports", &plan.id.to_string(), "abandon"];
            let _: ChangeResponse = self.client.post(&path, &serde_json::json!({})).await?;
        }
        Ok(())
    }

    /// Fills an existing empty repository. Its replicas vote on the change as on a push.
    async fn populate(
        &self,
        path: &Path,
        name: &str,
        source: &ImportSource,
        content: &RefSnapshot,
    ) -> anyhow::Result<ImportOutcome> {
        let base = ImportOutcome {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "planned",
            id: None,
            replicas: 0,
            replication_factor: 0,
            eligible_fileservers: None,
            warning: None,
            message: format!("{}, into the existing empty repository", size(source.bytes())),
        };
        if self.change.dry_run {
            return Ok(base);
        }
        let progress = ImportProgress::new(name, source.bytes());
        let call =
            async |chunks: BoxStream<'static, stream::Chunk>| -> anyhow::Result<ChangeResponse> {
                let length = content.text.len().to_string();
                let mut query =
                    vec![("object_format", content.format.to_string()), ("refs", length)];
                query.extend(self.change.reason.clone().map(|reason| ("reason", reason)));
                self.client
                    .stream(&["repositories", name, "populate"], &query, Body::from_stream(chunks))
                    .await
            };
        stream::to_one(source, content, &progress, call).await?;
        progress.finish();
        let repository: RepositoryDetails = self.client.get(&["repositories", name], &[]).await?;
        Ok(ImportOutcome {
            outcome: "populated",
            id: Some(repository.id.0),
            replicas: repository.replicas.len(),
            replication_factor: repository.replication_factor,
            message: format_replica_fileservers(&repository),
            ..base
        })
    }

    async fn compare(&self, name: &str, content: &RefSnapshot) -> anyhow::Result<CompareResponse> {
        let query = [("object_format", content.format.to_string())];
        let text = content.text.clone();
        self.client.post_bytes(&["repositories", name, "compare"], &query, text).await
    }

    /// Compares the source with an existing repository of the same name. Identical content is
    /// skipped.
    async fn compare_existing(
        &self,
        path: &Path,
        name: &str,
        content: &RefSnapshot,
    ) -> anyhow::Result<ExistingRepository> {
        let compared = self.compare(name, content).await?;
        if !compared.exists {
            return Ok(ExistingRepository::Absent);
        }
        if !compared.same {
            return match compared.object_format {
                Some(existing_format) if compared.is_empty && existing_format != content.format => {
                    Err(format_mismatch_error(name, existing_format, content.format).into())
                }
                _ if compared.is_empty => Ok(ExistingRepository::Empty),
                _ => Err(content_mismatch_error(name).into()),
            };
        }
        Ok(ExistingRepository::Same(ImportOutcome {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "exists",
            id: None,
            replicas: 0,
            replication_factor: 0,
            eligible_fileservers: None,
            warning: None,
            message: "already exists with the same content".to_owned(),
        }))
    }
}

/// State of the repository that has the target name.
enum ExistingRepository {
    Absent,
    /// It exists with the same content.
    Same(ImportOutcome),
    /// It exists and is empty.
    Empty,
}

fn name_collision_error(name: &str, other: &Path) -> CliError {
    let message = format!(
        "{} would also be named {name}; import their parent directory, or import them separately \
         with --name or --prefix",
        other.display()
    );
    CliError::new(Exit::Failed, message)
}

fn content_mismatch_error(name: &str) -> CliError {
    CliError::new(
        Exit::Failed,
        format!("repository {name:?} already exists with different content"),
    )
}

fn format_mismatch_error(
    name: &str,
    existing_format: ObjectFormat,
    source_format: ObjectFormat,
) -> CliError {
    let message = format!(
        "repository {name:?} already exists with object format {existing_format}, not \
         {source_format}"
    );
    CliError::new(Exit::Failed, message)
}

fn rejected_outcome(path: &Path, name: &str, error: &anyhow::Error) -> ImportOutcome {
    ImportOutcome {
        source: path.display().to_string(),
        name: name.to_owned(),
        outcome: "refused",
        id: None,
        replicas: 0,
        replication_factor: 0,
        eligible_fileservers: None,
        warning: None,
        message: format_chain(error),
    }
}

fn print_outcome(entry: &ImportOutcome) {
    let id = entry.id.map_or(String::new(), |id| format!(" (repository {id})"));
    let replicas = format_created(entry);
    let line = match entry.outcome {
        "imported" => format!(
            "imported {}{id}: {replicas} on {}{}",
            entry.name,
            entry.message,
            format_missing(entry)
        ),
        "populated" => {
            format!(
                "populated {}{id}, which was empty: {replicas} on {}{}",
                entry.name,
                entry.message,
                format_missing(entry)
            )
        }
        "planned" if entry.replicas == 0 => {
            format!("would import {}: {}", entry.name, entry.message)
        }
        "planned" => format!("would import {}: {replicas}, {}", entry.name, entry.message),
        "exists" => format!("skipped {}: {}", entry.name, entry.message),
        _ => {
            eprintln!("rejected {}: {}", entry.source, entry.message);
            return;
        }
    };
    output::line(&line);
}

fn format_planned_fileservers(plan: &ImportPlan) -> String {
    plan.replicas
        .iter()
        .map(|replica| format!("{} ({})", replica.to.name, replica.rack))
        .collect::<Vec<_>>()
        .join(", ")
}

fn format_replica_fileservers(repository: &RepositoryDetails) -> String {
    repository
        .replicas
        .iter()
        .map(|replica| format!("{} ({})", replica.fileserver, replica.rack))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Has the agents publish their staged replicas, and submits their receipts to the API.
async fn publish_and_finish(
    client: &ApiClient,
    importer: &Importer,
    plan: &ImportPlan,
    content: &RefSnapshot,
    replicas: &[&ImportTarget],
    reason: Option<String>,
) -> anyhow::Result<RepositoryDetails> {
    let report = |fileserver: &str, error: &CallError| {
        eprintln!("{}: {fileserver}: {error}", plan.name);
    };
    let receipts = upload::publish(importer, plan, content, replicas, report).await?;
    client
        .post(
            &["imports", &plan.id.to_string(), "finish"],
            &FinishImportRequest { receipts, reason },
        )
        .await
}

/// Progress display for one repository.
#[derive(Debug)]
pub struct ImportProgress {
    name: String,
    bar: ProgressBar,
    /// Whether to print lines instead of a bar, because stderr is not a terminal.
    plain: bool,
}

impl ImportProgress {
    /// Starts the display. `total` is an estimate in bytes.
    #[must_use]
    pub fn new(name: &str, total: i64) -> Self {
        let plain = !std::io::stderr().is_terminal();
        let target =
            if plain { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar =
            ProgressBar::with_draw_target(Some(u64::try_from(total).unwrap_or_default()), target);
        let style = ProgressStyle::with_template(
            "{prefix} {bar:24} {bytes}/{total_bytes} {bytes_per_sec} {eta} {msg}",
        );
        if let Ok(style) = style {
            bar.set_style(style);
        }
        bar.set_prefix(name.to_owned());
        if plain {
            eprintln!("{name}: about {} to copy", size(total));
        }
        Self { name: name.to_owned(), bar, plain }
    }

    /// Clears the bar.
    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

impl UploadProgress for ImportProgress {
    fn set_sent(&self, bytes: u64) {
        if self.bar.length().is_some_and(|length| length < bytes) {
            self.bar.set_length(bytes);
        }
        self.bar.set_position(bytes);
    }

    fn phase(&self, phase: &str) {
        self.bar.set_message(phase.to_owned());
        if self.plain {
            eprintln!("{}: {phase}", self.name);
        }
    }

    fn warn(&self, text: &str) {
        self.bar.suspend(|| eprintln!("{}: {text}", self.name));
    }
}

impl Drop for ImportProgress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Requests a new plan after a failed upload.
///
/// # Errors
/// Returns the original error if replanning cannot help.
pub async fn replan(
    client: &ApiClient,
    state: &mut ImportRetryState,
    error: anyhow::Error,
) -> anyhow::Result<ImportPlan> {
    let Replan { abandon, failure } = state.after_failure(error)?;
    if let Some(id) = abandon {
        let _: ChangeResponse =
            client.post(&["imports", &id.to_string(), "abandon"], &serde_json::json!({})).await?;
    }
    // The original error already explains why no other fileservers are available.
    client.post(&["imports"], &state.plan).await.map_err(|_| failure.into())
}

/// Formats the number of created replicas, along with the target if it is higher.
#[must_use]
pub fn format_created(outcome: &ImportOutcome) -> String {
    let (replicas, replication_factor) =
        (outcome.replicas, usize::try_from(outcome.replication_factor).unwrap_or(usize::MAX));
    if replicas < replication_factor {
        return format!(
            "{replicas} of {}",
            format_count(i64::from(outcome.replication_factor), "replica")
        );
    }
    format_count(i64::try_from(replicas).unwrap_or(i64::MAX), "replica")
}

/// Explains why replicas are missing and how to fix it. Returns an empty string if none are.
#[must_use]
pub fn format_missing(outcome: &ImportOutcome) -> String {
    if outcome.replicas >= usize::try_from(outcome.replication_factor).unwrap_or(usize::MAX) {
        return String::new();
    }
    outcome
        .eligible_fileservers
        .filter(|eligible| *eligible < outcome.replication_factor)
        .map_or_else(
            || format!("; a repair will add the missing replicas: trued why {}", outcome.name),
            |eligible| {
                format!(
                    "; {}",
                    remedy::under_replication_hint(
                        &outcome.name,
                        eligible,
                        outcome.replication_factor
                    )
                )
            },
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_missing_replicas() {
        let mut outcome =
            super::rejected_outcome(std::path::Path::new("/src"), "a", &anyhow::anyhow!("x"));
        (outcome.replicas, outcome.replication_factor, outcome.eligible_fileservers) =
            (3, 3, Some(3));
        assert_eq!(
            (format_created(&outcome), format_missing(&outcome)),
            ("3 replicas".to_owned(), String::new())
        );
        outcome.replicas = 2;
        let expected = "; a repair will add the missing replicas: trued why a";
        assert_eq!(
            (format_created(&outcome), format_missing(&outcome)),
            ("2 of 3 replicas".to_owned(), expected.to_owned())
        );
        outcome.eligible_fileservers = Some(2);
        let expected = "; 3 replicas requested but only 2 fileservers can store one: add a fileserver, or \
             `trued repo set-replicas a 2`";
        assert_eq!(format_missing(&outcome), expected);
    }
}
