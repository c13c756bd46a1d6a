//! Streams the archive of a commit.

use std::path::Path;
use std::{fs, io};

use futures::StreamExt as _;
use trued_git::unusable_content;
use trued_model::wire::content::{Answer, ArchiveFormat};
use trued_model::wire::read::FailureKind;

use super::process::{Process, interrupted};
use super::scratch::Scratch;
use super::{Answered, MAX_PATH_LEN, QueryContext, QueryError};
use crate::storage::sanitize::config_text;

/// Digits of the commit's ID in the name of the top directory.
const ID_DIGITS: usize = 7;

/// Returns once git has written a block, so that the caller's time limit covers reading the trees.
pub(super) async fn archive(
    context: QueryContext<'_>,
    commit: String,
    format: ArchiveFormat,
    stem: &str,
) -> Result<Answered, QueryError> {
    if stem.len() > MAX_PATH_LEN || stem.contains('\0') {
        return Err(QueryError::new(FailureKind::InvalidRequest, "the archive's name is invalid"));
    }
    let options = match format {
        ArchiveFormat::TarGz => "archive --format=tar.gz",
        ArchiveFormat::Zip => "archive --format=zip",
    };
    let prefix = format!("--prefix={stem}-{commit:.ID_DIGITS$}/");
    let arguments = [prefix.as_str(), "--end-of-options", &commit];

    // The attribute `export-subst` expands placeholders such as `%D` from all refs, and no setting
    // restricts them.
    let scratch = if context.hidden_refs.patterns().is_empty() {
        None
    } else {
        let scratch = Scratch::create(context, "archive-")?;
        init_without_refs(context, scratch.path())
            .map_err(|error| interrupted(format!("cannot create a scratch repository: {error}")))?;
        Some(scratch)
    };
    let repository = scratch.as_ref().map_or(context.repository, Scratch::path);
    let command = QueryContext { repository, ..context }.command(options, arguments);
    // Git can complain about every file and attribute before the error that stops it.
    let command =
        command.with_noise(|line| !line.starts_with("fatal: ") && unusable_content(line).is_none());
    let data = Process::start(context, command)?.into_data().await?;
    // The directory lives as long as the stream.
    let data = data.inspect(move |_| {
        let _ = &scratch;
    });
    Ok(Answered { answer: Answer::Archive { commit }, data: data.boxed() })
}

/// Makes `directory` a bare repository that has the replica's objects and no refs.
fn init_without_refs(context: QueryContext<'_>, directory: &Path) -> io::Result<()> {
    fs::write(directory.join("HEAD"), "ref: refs/heads/main\n")?;
    fs::write(directory.join("config"), config_text(context.format))?;
    fs::create_dir(directory.join("refs"))?;
    // Unlike an alternate, a link lets git's memory limit grow with the replica's pack indexes.
    let objects = std::path::absolute(context.repository.join("objects"))?;
    std::os::unix::fs::symlink(objects, directory.join("objects"))
}
