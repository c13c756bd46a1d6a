//! Asks an upstream whether it has a repository that a client wants below a mirrored prefix.
//!
//! The step succeeds with any answer. Nobody may still want a retry, and the client can ask again.

use trued_db::storage::mirrors::lookups::{self, Answer};
use trued_db::storage::mirrors::prefixes;
use trued_model::fleet::ObjectFormat;
use trued_model::mirror::MirrorSettings;
use trued_upstream::Denied;

use super::cache::MirrorCache;
use super::{contact, format_error};
use crate::outcome::StepOutcome;
use crate::steps::{StepContext, StepResult};

pub(super) async fn run(step: StepContext<'_>, name: &str) -> StepResult {
    let db = &step.worker.database;
    let mut answer = Answer::default();
    if let Some(prefix) = prefixes::covering(db, name).await?
        && let Some(url) = prefix.url_of(name)
    {
        match ask(step, &url, &prefix.settings).await {
            Ok(format) => answer.object_format = format,
            Err(error) => answer.error = Some(format_error(&error)),
        }
        if answer.object_format.is_some()
            && name.contains(char::is_uppercase)
            && let Some(other) = prefix.url_of(&respell(name, prefix.prefix.len()))
            && ask(step, &other, &prefix.settings).await.is_ok_and(|format| format.is_some())
        {
            prefixes::record_ignores_case(db, &prefix).await?;
        }
    }
    lookups::record(db, name, &answer).await?;
    Ok(StepOutcome::succeeded(match answer {
        Answer { error: Some(error), .. } => format!("no answer: {error}"),
        Answer { object_format: Some(_), .. } => "the upstream has it".to_owned(),
        Answer { .. } => "the upstream lacks it, or denies access".to_owned(),
    }))
}

/// Swaps the case from `start` on. Only a forge that ignores case has that name too, whereas any
/// forge may have the name in lower case.
fn respell(name: &str, start: usize) -> String {
    let swap = |(at, letter): (usize, char)| match letter {
        'a'..='z' if at >= start => letter.to_ascii_uppercase(),
        _ => letter.to_ascii_lowercase(),
    };
    name.char_indices().map(swap).collect()
}

async fn ask(
    step: StepContext<'_>,
    url: &str,
    settings: &MirrorSettings,
) -> anyhow::Result<Option<ObjectFormat>> {
    let StepContext { worker, attempt, control, .. } = step;
    let name = format!("{}-lookup-{}", worker.agents.fleet(), attempt.id);
    let git_memory = worker.settings.git_memory.nonzero();
    let cache = MirrorCache::lock(&worker.settings.scratch(), name, git_memory, control).await?;
    let listed = contact::open(step, &cache, url, settings).await.map(|(_, listed)| listed);
    cache.remove().await;
    match listed {
        Ok(listed) => Ok(Some(listed.format.unwrap_or(ObjectFormat::Sha1))),
        Err(error) if error.is::<Denied>() => Ok(None),
        Err(error) => Err(error),
    }
}
