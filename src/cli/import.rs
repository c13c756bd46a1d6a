//! `trued repo import` and `create`. The API plans the placement, the content goes directly to the
//! agents, and their receipts go back to the API.
//!
//! The source is read once and streamed to all agents concurrently. A stalled agent is dropped. The
//! import continues while a quorum remains, and missing replicas become findings. Running the
//! command again resumes the import. An unusable source is rejected without affecting the others.

pub mod shortfall;
pub mod find;
pub mod progress;
pub mod source;
pub mod stream;

use super::args::{ChangeArgs, GlobalArgs, ImportArgs, OutputFormat};
use super::client::ApiClient;
use super::failure::{Exit, CliError, format_chain};
use super::output::{self, size};
use trued_rpc::Importer;
use trued_api::types::{
    ChangeResponse, CompareResponse, FinishImportRequest, ImportTarget, ImportPlan, PlanImportRequest, RepositoryDetails,
};
use trued_model::fleet::ObjectFormat;
use trued_model::grant::SignedReceipt;
use trued_model::wire::{ReplicaIdentity, ImportRequest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use progress::ImportProgress;
use serde::Serialize;
use source::{RefSnapshot, ImportSource};
use std::path::{Path, PathBuf};

/// Result of importing one source.
#[derive(Debug, Clone, Serialize)]
pub struct ImportOutcome {
    /// Path of the source.
    pub source: String,
    /// Repository name. Empty for a path that was skipped.
    pub name: String,
    /// One of `imported`, `populated` (existed but was empty), `there` (already imported),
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
    /// Data that the import leaves behind, such as Git LFS objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// State shared by all imports of one command.
struct ImportSession<'a> {
    client: ApiClient,
    importer: Importer,
    git: source::SourceGit,
    args: &'a ImportArgs,
}

/// Imports all repositories under the given paths.
///
/// # Errors
/// Fails if the API is unreachable. A rejected or skipped source only sets exit code 1.
pub async fn run(global: &GlobalArgs, args: ImportArgs) -> anyhow::Result<Exit> {
    let find::FoundRepositories { repositories, skipped } = find::search(&args.paths)?;
    if args.name.is_some() && repositories.len() > 1 {
        let message = format!("--name requires a single repository, but {} were found", repositories.len());
        return Err(CliError::usage(message).into());
    }
    let imports = ImportSession {
        client: ApiClient::new(global)?,
        importer: Importer::new()?,
        git: source::SourceGit::new()?,
        args: &args,
    };
    let name_of = |path: &Path| args.name.clone().unwrap_or_else(|| find::name_of(path));
    let named: Vec<(PathBuf, String)> = repositories
        .into_iter()
        .map(|path| {
            let name = format!("{}{}", args.prefix, name_of(&path));
            (path, name)
        })
        .collect();
    let collisions = find::name_collisions(&named);
    let mut outcomes = Vec::new();
    for (path, why) in skipped {
        let outcome = rejected_outcome(&path, "", &CliError::new(Exit::Failed, why).into());
        if global.output == OutputFormat::Table {
            print_outcome(&outcome);
        }
        outcomes.push(outcome);
    }
    let mut api_error = None;
    for (path, name) in &named {
        let outcome = match collisions.get(path.as_path()) {
            Some(other) => Err(name_collision_error(name, other).into()),
            None => imports.import_path(path, name).await,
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
        output::print_value(global.output, &serde_json::json!({ "imports": outcomes }), String::new)?;
    }
    api_error.map_or(Ok(()), Err)?;
    if failed > 0 {
        eprintln!("{failed} of {} were rejected", outcomes.len());
        return Ok(Exit::Failed);
    }
    Ok(Exit::Done)
}

/// Creates an empty repository by importing empty content.
///
/// # Errors
/// Fails if the name is taken or the API is unreachable.
pub async fn create(
    global: &GlobalArgs,
    name: &str,
    format: ObjectFormat,
    replication_factor: u32,
    change: &ChangeArgs,
) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let importer = Importer::new()?;
    let content = RefSnapshot::empty(format);
    let (name, dry_run) = (name.to_owned(), change.dry_run);
    let request = PlanImportRequest { name, object_format: format, replication_factor, bytes: 0, full: Vec::new(), dry_run };
    let mut plan: ImportPlan = client.post(&["imports"], &request).await?;
    if dry_run {
        output::print_message(global.output, &format!("{} would be created on {}", request.name, format_planned_fileservers(&plan)))?;
        return Ok(Exit::Done);
    }
    let mut retry_state = shortfall::ImportRetryState::from(request);
    let repository = loop {
        let all: Vec<_> = plan.replicas.iter().collect();
        match finish(&client, &importer, &plan, &content, &all, change.reason.clone()).await {
            Ok(repository) => break repository,
            Err(error) => plan = shortfall::replan(&client, &mut retry_state, error).await?,
        }
    };
    output::print_value(global.output, &repository, || super::repo::render(&repository))?;
    Ok(Exit::Done)
}

impl ImportSession<'_> {
    async fn import_path(&self, path: &Path, name: &str) -> anyhow::Result<ImportOutcome> {
        let source = ImportSource::open(&self.git, path).await?;
        let imported = self.import(path, name, &source).await?;
        let warning = source.lfs_warning().await;
        if let Some(warning) = &warning {
            eprintln!("warning: {}: {warning}", path.display());
        }
        Ok(ImportOutcome { warning, ..imported })
    }

    async fn import(&self, path: &Path, name: &str, source: &ImportSource) -> anyhow::Result<ImportOutcome> {
        let content = source.content().await?;
        match self.compare_existing(path, name, &content).await? {
            ExistingRepository::Absent => {}
            ExistingRepository::Same(existing) => return Ok(existing),
            ExistingRepository::Empty => return self.populate(path, name, source, &content).await,
        }
        let request = PlanImportRequest {
            name: name.to_owned(),
            object_format: content.format,
            replication_factor: self.args.replicas,
            bytes: source.bytes(),
            full: Vec::new(),
            dry_run: self.args.change.dry_run,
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
        if self.args.change.dry_run {
            return Ok(base);
        }
        let mut retry_state = shortfall::ImportRetryState::from(request);
        let progress = ImportProgress::new(name, source.bytes());
        let repository = loop {
            match self.upload_and_publish(source, &content, &plan, &progress).await {
                Ok(repository) => break repository,
                Err(error) => plan = shortfall::replan(&self.client, &mut retry_state, error).await?,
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
        finish(&self.client, &self.importer, plan, content, &staged, self.args.change.reason.clone()).await
    }

    /// Abandons the plan if the source is corrupt. After any other error the import can be resumed.
    async fn abandon_if_corrupt(&self, plan: &ImportPlan, error: &anyhow::Error) -> anyhow::Result<()> {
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
        if self.args.change.dry_run {
            return Ok(base);
        }
        let progress = ImportProgress::new(name, source.bytes());
        let call = async |body| -> anyhow::Result<ChangeResponse> {
            let length = content.text.len().to_string();
            let mut query = vec![("object_format", content.format.to_string()), ("references", length)];
            query.extend(self.args.change.reason.clone().map(|reason| ("reason", reason)));
            self.client.stream(&["repositories", name, "populate"], &query, body).await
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

    /// Compares the source with an existing repository of the same name. Identical content is
    /// skipped.
    async fn compare_existing(&self, path: &Path, name: &str, content: &RefSnapshot) -> anyhow::Result<ExistingRepository> {
        let query = [("object_format", content.format.to_string())];
        let text = content.text.clone();
        let compared: CompareResponse =
            self.client.post_bytes(&["repositories", name, "compare"], &query, text).await?;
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
            outcome: "there",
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
        "{} would also be named {name}; import them separately with --name or --prefix",
        other.display()
    );
    CliError::new(Exit::Failed, message)
}

fn content_mismatch_error(name: &str) -> CliError {
    CliError::new(Exit::Failed, format!("repository {name:?} already exists with different content"))
}

fn format_mismatch_error(name: &str, existing_format: ObjectFormat, source_format: ObjectFormat) -> CliError {
    let message = format!(
        "repository {name:?} already exists with object format {existing_format}, not {source_format}"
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
    let replicas = shortfall::format_created(entry);
    let line = match entry.outcome {
        "imported" => format!("imported {}{id}: {replicas} on {}{}", entry.name, entry.message, shortfall::format_missing(entry)),
        "populated" => {
            format!(
                "populated {}{id}, which was empty: {replicas} on {}{}",
                entry.name,
                entry.message,
                shortfall::format_missing(entry)
            )
        }
        "planned" if entry.replicas == 0 => format!("would import {}: {}", entry.name, entry.message),
        "planned" => format!("would import {}: {replicas}, {}", entry.name, entry.message),
        "there" => format!("skipped {}: {}", entry.name, entry.message),
        _ => {
            eprintln!("rejected {}: {}", entry.source, entry.message);
            return;
        }
    };
    output::line(&line);
}

fn format_planned_fileservers(plan: &ImportPlan) -> String {
    plan.replicas.iter().map(|replica| format!("{} ({})", replica.to.name, replica.rack)).collect::<Vec<_>>().join(", ")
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
async fn finish(
    client: &ApiClient,
    importer: &Importer,
    plan: &ImportPlan,
    content: &RefSnapshot,
    replicas: &[&ImportTarget],
    reason: Option<String>,
) -> anyhow::Result<RepositoryDetails> {
    let request = ImportRequest {
        identity: ReplicaIdentity {
            repository: plan.id,
            name: plan.name.clone(),
            object_format: content.format,
            replication_factor: plan.replication_factor,
            version: 1,
        },
        head: content.head.clone(),
        refs: STANDARD.encode(&content.text),
    };
    let results =
        join_all(replicas.iter().map(|replica| importer.finish(&replica.to, &replica.grant, plan.id, &request))).await;
    let mut receipts: Vec<SignedReceipt> = Vec::new();
    let mut failed = Vec::new();
    for (result, replica) in results.into_iter().zip(replicas) {
        match result {
            Ok(response) => receipts.push(response.receipt),
            Err(error) => {
                eprintln!("{}: {}: {error}", plan.name, replica.to.name);
                failed.push((replica.to.name.as_str(), error));
            }
        }
    }
    if u32::try_from(receipts.len()).unwrap_or(u32::MAX) < plan.quorum {
        return Err(shortfall::ImportQuorumError::new(receipts.len(), plan, &failed).into());
    }
    client.post(&["imports", &plan.id.to_string(), "finish"], &FinishImportRequest { receipts, reason }).await
}
