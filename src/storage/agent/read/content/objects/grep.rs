//! Searches the text files of a commit with `git grep`, which is stopped at a limit.

mod globs;
mod pattern;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use trued_git::GitCommand;
use trued_model::wire::content::{Answer, FoundLine, GitBytes, MatchedFile, Search};

use self::pattern::{Pcre, TOO_COMPLEX};
use super::budget::Budget;
use super::process::{Process, interrupted, unexpected_output};
use super::{MAX_PATH_LEN, QueryContext, QueryError};

/// Only a matching line has a column, which tells it from its context.
const GREP: &str = "grep -P -I -z --line-number --column --no-color --no-textconv --threads=1";
/// Longer lines are generated, and a few of them would fill the answer.
const MAX_LINE_BYTES: usize = 4 << 10;
/// Bytes that git writes beside a path or a line: a separator, a commit's ID or a column.
const MAX_PREFIX_BYTES: usize = 100;
/// How git reports that PCRE cannot compile a pattern, or has reached a limit while matching.
const PCRE_LIMITS: [&str; 2] = ["fatal: -e option, ", "fatal: pcre2_"];
const NO_PCRE: &str = "fatal: cannot use Perl-compatible regexes";

pub(super) async fn grep(
    context: QueryContext<'_>,
    budget: &mut Budget,
    commit: String,
    search: &Search,
) -> Result<Answer, QueryError> {
    let owned = search.clone();
    let translate =
        move || Ok::<_, String>((pattern::translate(&owned)?, globs::pathspecs(&owned)?));
    let translated = trued_runtime::blocking::run(translate).await;
    let (pcre, pathspecs) =
        translated.map_err(|error| interrupted(error.to_string()))?.map_err(QueryError::refused)?;
    let mut git = Process::start(context, command(context, &commit, search, pcre, pathspecs))?;
    let mut files: Vec<MatchedFile> = Vec::new();
    let mut matches = 0;
    while let Some((path, line)) = next_line(&mut git).await? {
        matches += usize::from(line.is_match);
        let is_new = files.last().is_none_or(|last| last.path != path);
        let file = is_new.then_some(MatchedFile { path, lines: Vec::new() });
        let is_path_whole = file.as_ref().is_none_or(|file| file.path.0.len() <= MAX_PATH_LEN);
        if matches > search.max_matches || !is_path_whole || !budget.try_add(&(&file, &line))? {
            files.pop_if(|last| !last.lines.iter().any(|line| line.is_match));
            return Ok(Answer::Matches { commit, files, is_truncated: true });
        }
        files.extend(file);
        if let Some(last) = files.last_mut() {
            last.lines.push(line);
        }
    }

    let exit = git.exit().await?;
    if exit.stderr.starts_with(NO_PCRE) {
        return Err(QueryError::refused(
            "a fileserver's git was built without PCRE; tell an operator",
        ));
    }
    if exit.crashed() || PCRE_LIMITS.iter().any(|start| exit.stderr.starts_with(start)) {
        return Err(QueryError::refused(TOO_COMPLEX));
    }
    git.check_negative(&exit)?;
    Ok(Answer::Matches { commit, files, is_truncated: false })
}

fn command(
    context: QueryContext<'_>,
    commit: &str,
    search: &Search,
    pcre: Pcre,
    pathspecs: Vec<Vec<u8>>,
) -> GitCommand {
    let lines = format!("--context={}", search.context);
    let options = [lines, "-e".into(), pcre.text, commit.into(), "--".into()].map(OsString::from);
    let arguments = options.into_iter().chain(pathspecs.into_iter().map(OsString::from_vec));
    let command = context.command(GREP, arguments);
    if pcre.is_unicode { command.env("LC_ALL", "C.UTF-8".into()) } else { command }
}

/// Reads `[--\n]COMMIT:PATH\0NUMBER\0[COLUMN\0]TEXT\n`.
async fn next_line(git: &mut Process) -> Result<Option<(GitBytes, FoundLine)>, QueryError> {
    let Some(name) = git.next_field(0, MAX_PREFIX_BYTES + MAX_PATH_LEN).await? else {
        return Ok(None);
    };
    let path = name.splitn(2, |byte| *byte == b':').nth(1);
    let number = git.text(0).await?.parse().ok();
    let (path, number) = path.zip(number).ok_or_else(|| unexpected_output("grep"))?;

    let mut text = git.field(b'\n', MAX_PREFIX_BYTES + MAX_LINE_BYTES).await?;
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let is_match = digits > 0 && text.get(digits) == Some(&0);
    if is_match {
        text.drain(..=digits);
    }
    let is_truncated = text.len() > MAX_LINE_BYTES;
    text.truncate(MAX_LINE_BYTES);
    let line = FoundLine { number, is_match, text: GitBytes(text), is_truncated };
    Ok(Some((GitBytes(path.to_vec()), line)))
}
