//! `trued repo import` and `create`: a plan from the API, the content straight to agents, their words back.
//!
//! The source is read once and streamed to all agents at the same time. An agent that stalls is dropped; as long as a
//! quorum is left the import goes on, and what is missing is a finding. A second run goes on where the first one ended.
//! A source that will not do is refused with a sentence, and the others are imported all the same.

pub mod few;
pub mod find;
pub mod progress;
pub mod source;
pub mod stream;

use super::args::{Change, Global, Import, Output};
use super::client::Client;
use super::failure::{Exit, Failure, sentence};
use super::output::{self, size};
use crate::fleet::Importer;
use crate::http::shapes::{
    Changed, Compared, FinishImport, ImportCopy, ImportPlan, PlanImport, RepositoryShown,
};
use crate::model::fleet::ObjectFormat;
use crate::model::grant::SignedReceipt;
use crate::model::wire::{Identity, ImportRequest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use progress::Progress;
use serde::Serialize;
use source::{Content, Source};
use std::path::{Path, PathBuf};

/// What became of one source.
#[derive(Debug, Clone, Serialize)]
pub struct Imported {
    /// Where it was read.
    pub source: String,
    /// The repository's name; none where a path was not looked into.
    pub name: String,
    /// `imported`, `populated` (it was there, and empty), `there` (already), `planned` (dry run), `refused`.
    pub outcome: &'static str,
    /// Its number.
    pub id: Option<i64>,
    /// Copies made.
    pub copies: usize,
    /// Copies wanted; 0 where nothing was made. Those that are missing are made when there is room.
    pub wanted: u32,
    /// Fileservers that could take a copy; none: nobody looked.
    #[serde(skip)]
    pub able: Option<u32>,
    /// What else is to be said.
    pub message: String,
    /// Data that the import leaves behind, such as Git LFS objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// What all imports of one command share.
struct Imports<'a> {
    client: Client,
    importer: Importer,
    git: source::Runner,
    ask: &'a Import,
}

/// Imports everything below the paths.
///
/// # Errors
/// When nothing can be asked at all; a source that is refused, or not looked into, makes the exit code 1.
pub async fn run(global: &Global, ask: Import) -> anyhow::Result<Exit> {
    let find::Found { repositories, skipped } = find::below(&ask.paths)?;
    if ask.name.is_some() && repositories.len() > 1 {
        let message = format!("--name is for a single repository, and there are {}", repositories.len());
        return Err(Failure::usage(message).into());
    }
    let imports = Imports {
        client: Client::new(global)?,
        importer: Importer::new()?,
        git: source::Runner::new()?,
        ask: &ask,
    };
    let name_of = |path: &Path| ask.name.clone().unwrap_or_else(|| find::name_of(path));
    let named: Vec<(PathBuf, String)> = repositories
        .into_iter()
        .map(|path| {
            let name = format!("{}{}", ask.prefix, name_of(&path));
            (path, name)
        })
        .collect();
    let namesakes = find::namesakes(&named);
    let mut done = Vec::new();
    for (path, why) in skipped {
        let outcome = refused(&path, "", &Failure::new(Exit::Failed, why).into());
        if global.output == Output::Table {
            tell(&outcome);
        }
        done.push(outcome);
    }
    let mut gone = None;
    for (path, name) in &named {
        let outcome = match namesakes.get(path.as_path()) {
            Some(other) => Err(same_name(name, other).into()),
            None => imports.one(path, name).await,
        };
        let outcome = match outcome {
            Ok(outcome) => outcome,
            // Nobody there is not the source's fault: the others would only say the same.
            Err(error) if super::failure::exit_of(&error) == Exit::Unreachable => {
                gone = Some(error);
                break;
            }
            Err(error) => refused(path, name, &error),
        };
        if global.output == Output::Table {
            tell(&outcome);
        }
        done.push(outcome);
    }
    let failed = done.iter().filter(|one| one.outcome == "refused").count();
    // What was done is done, and told, also where the API went away after it.
    if global.output != Output::Table && (gone.is_none() || !done.is_empty()) {
        output::answer(global.output, &serde_json::json!({ "imports": done }), String::new)?;
    }
    gone.map_or(Ok(()), Err)?;
    if failed > 0 {
        eprintln!("{failed} of {} were refused", done.len());
        return Ok(Exit::Failed);
    }
    Ok(Exit::Done)
}

/// Creates an empty repository: the same path with an empty content.
///
/// # Errors
/// When the name is taken, or nobody answers.
pub async fn create(
    global: &Global,
    name: &str,
    format: ObjectFormat,
    wanted: u32,
    change: &Change,
) -> anyhow::Result<Exit> {
    let client = Client::new(global)?;
    let importer = Importer::new()?;
    let content = Content::empty(format);
    let (name, dry_run) = (name.to_owned(), change.dry_run);
    let ask = PlanImport { name, object_format: format, wanted, bytes: 0, full: Vec::new(), dry_run };
    let mut plan: ImportPlan = client.post(&["imports"], &ask).await?;
    if dry_run {
        output::said(global.output, &format!("{} would be created on {}", ask.name, places(&plan)))?;
        return Ok(Exit::Done);
    }
    let mut asked = few::Asked::from(ask);
    let shown = loop {
        let all: Vec<_> = plan.copies.iter().collect();
        match finish(&client, &importer, &plan, &content, &all, change.reason.clone()).await {
            Ok(shown) => break shown,
            Err(error) => plan = few::elsewhere(&client, &mut asked, error).await?,
        }
    };
    output::answer(global.output, &shown, || super::repo::render(&shown))?;
    Ok(Exit::Done)
}

impl Imports<'_> {
    async fn one(&self, path: &Path, name: &str) -> anyhow::Result<Imported> {
        let source = Source::open(&self.git, path).await?;
        let imported = self.import(path, name, &source).await?;
        let warning = source.lfs_warning().await;
        if let Some(warning) = &warning {
            eprintln!("warning: {}: {warning}", path.display());
        }
        Ok(Imported { warning, ..imported })
    }

    async fn import(&self, path: &Path, name: &str, source: &Source) -> anyhow::Result<Imported> {
        let content = source.content().await?;
        match self.there(path, name, &content).await? {
            There::No => {}
            There::Same(there) => return Ok(there),
            There::Empty => return self.populate(path, name, source, &content).await,
        }
        let ask = PlanImport {
            name: name.to_owned(),
            object_format: content.format,
            wanted: self.ask.replicas,
            bytes: source.bytes(),
            full: Vec::new(),
            dry_run: self.ask.change.dry_run,
        };
        let mut plan: ImportPlan = self.client.post(&["imports"], &ask).await?;
        let base = Imported {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "planned",
            id: None,
            copies: plan.copies.len(),
            wanted: plan.wanted,
            able: None,
            warning: None,
            message: format!("{}, on {}", size(source.bytes()), places(&plan)),
        };
        if self.ask.change.dry_run {
            return Ok(base);
        }
        let mut asked = few::Asked::from(ask);
        let progress = Progress::new(name, source.bytes());
        let shown = loop {
            match self.copy(source, &content, &plan, &progress).await {
                Ok(shown) => break shown,
                Err(error) => plan = few::elsewhere(&self.client, &mut asked, error).await?,
            }
        };
        progress.end();
        Ok(Imported {
            outcome: "imported",
            id: Some(shown.id.0),
            copies: shown.replicas.len(),
            able: u32::try_from(plan.copies.len()).ok(),
            message: names(&shown),
            ..base
        })
    }

    /// Streams a source to the fileservers of a plan and has them publish it.
    async fn copy(
        &self,
        source: &Source,
        content: &Content,
        plan: &ImportPlan,
        progress: &Progress,
    ) -> anyhow::Result<RepositoryShown> {
        let taken = match stream::to_all(source, content, plan, &self.importer, progress).await {
            Ok(taken) => taken,
            Err(error) => {
                self.give_up(plan, &error).await?;
                return Err(error);
            }
        };
        progress.phase("publishing");
        finish(&self.client, &self.importer, plan, content, &taken, self.ask.change.reason.clone()).await
    }

    /// Forgets the plan for a source that will never be whole; any other one is gone on with later.
    async fn give_up(&self, plan: &ImportPlan, error: &anyhow::Error) -> anyhow::Result<()> {
        if error.is::<stream::Broken>() {
            let path = ["imports", &plan.id.to_string(), "abandon"];
            let _: Changed = self.client.post(&path, &serde_json::json!({})).await?;
        }
        Ok(())
    }

    /// A repository that is there and empty is populated: by the vote of its copies, as by a push.
    async fn populate(
        &self,
        path: &Path,
        name: &str,
        source: &Source,
        content: &Content,
    ) -> anyhow::Result<Imported> {
        let base = Imported {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "planned",
            id: None,
            copies: 0,
            wanted: 0,
            able: None,
            warning: None,
            message: format!("{}, into the repository that is there, which is empty", size(source.bytes())),
        };
        if self.ask.change.dry_run {
            return Ok(base);
        }
        let progress = Progress::new(name, source.bytes());
        let call = async |body| -> anyhow::Result<Changed> {
            let length = content.text.len().to_string();
            let mut query = vec![("object_format", content.format.to_string()), ("references", length)];
            query.extend(self.ask.change.reason.clone().map(|reason| ("reason", reason)));
            self.client.stream(&["repositories", name, "populate"], &query, body).await
        };
        stream::to_one(source, content, &progress, call).await?;
        progress.end();
        let shown: RepositoryShown = self.client.get(&["repositories", name], &[]).await?;
        Ok(Imported {
            outcome: "populated",
            id: Some(shown.id.0),
            copies: shown.replicas.len(),
            wanted: shown.wanted,
            message: names(&shown),
            ..base
        })
    }

    /// What is there already with the same content is passed over.
    async fn there(&self, path: &Path, name: &str, content: &Content) -> anyhow::Result<There> {
        let query = [("object_format", content.format.to_string())];
        let text = content.text.clone();
        let compared: Compared =
            self.client.ask_about(&["repositories", name, "compare"], &query, text).await?;
        if !compared.exists {
            return Ok(There::No);
        }
        if !compared.same {
            return match compared.object_format {
                Some(here) if compared.is_empty && here != content.format => {
                    Err(other_format(name, here, content.format).into())
                }
                _ if compared.is_empty => Ok(There::Empty),
                _ => Err(other_content(name).into()),
            };
        }
        Ok(There::Same(Imported {
            source: path.display().to_string(),
            name: name.to_owned(),
            outcome: "there",
            id: None,
            copies: 0,
            wanted: 0,
            able: None,
            warning: None,
            message: "already there, with the same content".to_owned(),
        }))
    }
}

/// What there is of a name already.
enum There {
    No,
    /// With the same content.
    Same(Imported),
    /// With none yet.
    Empty,
}

fn same_name(name: &str, other: &Path) -> Failure {
    let words = format!(
        "{} would be called {name} too: import them one by one, with --name or --prefix",
        other.display()
    );
    Failure::new(Exit::Failed, words)
}

fn other_content(name: &str) -> Failure {
    Failure::new(Exit::Failed, format!("there is a repository {name:?} already, with other content"))
}

fn other_format(name: &str, here: ObjectFormat, there: ObjectFormat) -> Failure {
    let words = format!(
        "there is a repository {name:?} already, whose objects are named by {here}, and not by {there}"
    );
    Failure::new(Exit::Failed, words)
}

fn refused(path: &Path, name: &str, error: &anyhow::Error) -> Imported {
    Imported {
        source: path.display().to_string(),
        name: name.to_owned(),
        outcome: "refused",
        id: None,
        copies: 0,
        wanted: 0,
        able: None,
        warning: None,
        message: sentence(error),
    }
}

fn tell(one: &Imported) {
    let id = one.id.map_or(String::new(), |id| format!(" (repository {id})"));
    let copies = few::made(one);
    let line = match one.outcome {
        "imported" => format!("imported {}{id}: {copies} on {}{}", one.name, one.message, few::missing(one)),
        "populated" => {
            format!(
                "populated {}{id}, which was empty: {copies} on {}{}",
                one.name,
                one.message,
                few::missing(one)
            )
        }
        "planned" if one.copies == 0 => format!("would import {}: {}", one.name, one.message),
        "planned" => format!("would import {}: {copies}, {}", one.name, one.message),
        "there" => format!("passed over {}: {}", one.name, one.message),
        _ => {
            eprintln!("refused {}: {}", one.source, one.message);
            return;
        }
    };
    output::line(&line);
}

fn places(plan: &ImportPlan) -> String {
    plan.copies.iter().map(|copy| format!("{} ({})", copy.to.name, copy.rack)).collect::<Vec<_>>().join(", ")
}

fn names(shown: &RepositoryShown) -> String {
    shown
        .replicas
        .iter()
        .map(|replica| format!("{} ({})", replica.fileserver, replica.rack))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Has the agents publish what they took, and brings their words to the API.
async fn finish(
    client: &Client,
    importer: &Importer,
    plan: &ImportPlan,
    content: &Content,
    copies: &[&ImportCopy],
    reason: Option<String>,
) -> anyhow::Result<RepositoryShown> {
    let ask = ImportRequest {
        identity: Identity {
            repository: plan.id,
            name: plan.name.clone(),
            object_format: content.format,
            wanted: plan.wanted,
            version: 1,
        },
        head: content.head.clone(),
        references: STANDARD.encode(&content.text),
    };
    let words =
        join_all(copies.iter().map(|copy| importer.finish(&copy.to, &copy.grant, plan.id, &ask))).await;
    let mut receipts: Vec<SignedReceipt> = Vec::new();
    let mut failed = Vec::new();
    for (word, copy) in words.into_iter().zip(copies) {
        match word {
            Ok(answer) => receipts.push(answer.receipt),
            Err(error) => {
                eprintln!("{}: {}: {error}", plan.name, copy.to.name);
                failed.push((copy.to.name.as_str(), error));
            }
        }
    }
    if u32::try_from(receipts.len()).unwrap_or(u32::MAX) < plan.quorum {
        return Err(few::TooFew::new(receipts.len(), plan, &failed).into());
    }
    client.post(&["imports", &plan.id.to_string(), "finish"], &FinishImport { receipts, reason }).await
}
