//! Reads commits with `git rev-list`, which converts them from their encoding to UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use trued_model::Timestamp;
use trued_model::wire::content::{
    Answer, Commit, Comparison, HistoryFilter, HistoryPage, Identity, MAX_SHORT_HISTORY, Missing,
    Page, Paged,
};
use trued_pack::plumbing::{COMMIT_FORMAT, Command};

use super::budget::{Budget, json_len};
use super::process::{Process, lossy, unexpected_output};
use super::{QueryContext, QueryError, Stop, changes, components, page_size, paged, plumbing};

const LIST_COMMITS: &str = "rev-list --no-commit-header --date=raw --encoding=UTF-8";
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Once the messages of a list have this many bytes of JSON, the others are shortened.
const MAX_LIST_MESSAGE_BYTES: usize = 2 << 20;
/// Bytes of JSON in a shortened message.
const SHORT_MESSAGE_BYTES: usize = 1 << 10;
/// Bytes of JSON in a name or an address.
const MAX_NAME_BYTES: usize = 512;
/// Maximum length of a commit's list of parents.
const MAX_PARENTS_BYTES: usize = 64 << 10;
/// The end of the year 9999, in seconds. Later times cannot be written in RFC 3339.
const MAX_TIME: i64 = 253_402_300_799;
/// The end of the year 2099, in seconds. Not every version of git parses later times.
const MAX_FILTER_TIME: i64 = 4_102_444_799;
/// Git parses `--skip` and `--max-count` as an `int`.
const MAX_SKIP: usize = 1 << 30;

/// Which commits are listed.
enum Selection<'a> {
    /// What `head` reaches and `base` does not.
    Range { base: Option<&'a str>, head: &'a str },
    /// What these arguments select.
    Filtered(Vec<OsString>),
}

pub(super) async fn commit(
    context: QueryContext<'_>,
    budget: &mut Budget,
    id: &str,
    files: Option<Page>,
) -> Result<Answer, Stop> {
    let commit = Box::new(read(context, budget, id).await?);
    let parent = commit.parents.first().map(String::as_str);
    let changes = match files {
        Some(page) => Some(changes::between(context, budget, parent, id, page).await?),
        None => None,
    };
    Ok(Answer::Commit { commit, changes })
}

pub(super) async fn log(
    context: QueryContext<'_>,
    budget: &mut Budget,
    id: &str,
    filter: &HistoryFilter,
    page: Page,
) -> Result<HistoryPage, Stop> {
    let selection = match select(id, filter) {
        None => return Ok(HistoryPage { items: Vec::new(), has_more: false, short_length: None }),
        Some(_) if *filter == HistoryFilter::default() => Selection::Range { base: None, head: id },
        Some(arguments) => Selection::Filtered(arguments),
    };
    let commits = list(context, budget, page.skip, page_size(page) + 1, selection).await?;
    let Paged { items, has_more } = paged(commits, page);
    let mut short_length = None;
    if has_more {
        // With a filter, git might walk the whole history whatever the limit.
        let all = HistoryFilter::default();
        let length = count_commits(context, id, &all, Some(MAX_SHORT_HISTORY + 1)).await?;
        short_length = (length <= MAX_SHORT_HISTORY).then_some(length);
    }
    Ok(HistoryPage { items, has_more, short_length })
}

pub(super) async fn count_commits(
    context: QueryContext<'_>,
    id: &str,
    filter: &HistoryFilter,
    limit: Option<usize>,
) -> Result<usize, Stop> {
    let Some(selection) = select(id, filter) else { return Ok(0) };
    let limit = limit.unwrap_or(MAX_SKIP).min(MAX_SKIP);
    let command = (*filter == HistoryFilter::default())
        .then(|| Command::CountCommits { head: id.to_owned(), limit });
    let arguments = [format!("--max-count={limit}").into()].into_iter().chain(selection);
    let git = context.command("rev-list --count", arguments);
    let mut git = plumbing::start(context, command, git).await?;
    let count: usize = git.text(b'\n').await?.parse().map_err(|_| unexpected_output("rev-list"))?;
    git.finish().await?;
    Ok(count)
}

pub(super) async fn compare(
    context: QueryContext<'_>,
    budget: &mut Budget,
    base: &str,
    head: String,
    page: Page,
) -> Result<Answer, Stop> {
    let ancestor = merge_base(context, base, &head).await?;
    let range = format!("{base}...{head}");
    let git =
        context.command("rev-list --left-right --count --end-of-options", [range.as_str(), "--"]);
    let command = Command::CountSides { base: base.to_owned(), head: head.clone() };
    let mut counts = plumbing::start(context, Some(command), git).await?;
    let behind_by: u64 =
        counts.text(b'\t').await?.parse().map_err(|_| unexpected_output("rev-list"))?;
    let ahead_by: usize =
        counts.text(b'\n').await?.parse().map_err(|_| unexpected_output("rev-list"))?;
    counts.finish().await?;

    // Git lists the newest commit first, and the page counts from the oldest.
    let remaining = ahead_by.saturating_sub(page.skip);
    let count = remaining.min(page_size(page));
    let selection = Selection::Range { base: Some(base), head: &head };
    let mut items = list(context, budget, remaining - count, count, selection).await?;
    items.reverse();

    let base = read(context, budget, base).await?;
    let merge_base = read(context, budget, &ancestor).await?;
    let changes = if page.skip == 0 {
        Some(changes::between(context, budget, Some(&ancestor), &head, changes::FIRST_FILES).await?)
    } else {
        None
    };
    Ok(Answer::Comparison(Box::new(Comparison {
        base,
        head,
        merge_base,
        ahead_by: ahead_by as u64,
        behind_by,
        commits: Paged { items, has_more: remaining > count },
        changes,
    })))
}

/// Returns the best common ancestor, which `git diff BASE...HEAD` also uses.
pub(super) async fn merge_base(
    context: QueryContext<'_>,
    base: &str,
    head: &str,
) -> Result<String, Stop> {
    let git = context.command("merge-base --end-of-options", [base, head]);
    let command = Command::MergeBase { base: base.to_owned(), head: head.to_owned() };
    let mut git = plumbing::start(context, Some(command), git).await?;
    let id = git.next_text(b'\n').await?;
    git.finish_negative().await?;
    id.ok_or(Stop::NotFound(Missing::MergeBase))
}

/// Returns the arguments that select commits, or `None` if nothing can match.
fn select(id: &str, filter: &HistoryFilter) -> Option<Vec<OsString>> {
    let mut arguments = vec![OsString::from("--fixed-strings")];
    for (option, text) in [("author", &filter.author), ("committer", &filter.committer)] {
        let Some(text) = text else { continue };
        // Git would take each line as a pattern of its own.
        if text.len() > 2 * MAX_NAME_BYTES || text.contains(['\0', '\n']) {
            return None;
        }
        arguments.push(format!("--{option}={text}").into());
    }
    if filter.until.is_some_and(|until| until < Timestamp::EPOCH) {
        return None;
    }
    for (option, time) in [("since", filter.since), ("until", filter.until)] {
        if let Some(time) = time {
            let seconds = time.as_secs().clamp(0, MAX_FILTER_TIME);
            arguments.push(format!("--{option}=@{seconds} +0000").into());
        }
    }

    arguments.extend(["--end-of-options", id, "--"].map(OsString::from));
    let path = components(&filter.path.0)?.join(&b'/');
    if !path.is_empty() {
        arguments.push(OsString::from_vec([b":(literal)", path.as_slice()].concat()));
    }
    Some(arguments)
}

pub(super) async fn read(
    context: QueryContext<'_>,
    budget: &mut Budget,
    id: &str,
) -> Result<Commit, Stop> {
    let selection = Selection::Range { base: None, head: id };
    let mut commits = list(context, budget, 0, 1, selection).await?;
    Ok(commits.pop().ok_or_else(|| unexpected_output("rev-list"))?)
}

async fn list(
    context: QueryContext<'_>,
    budget: &mut Budget,
    skip: usize,
    count: usize,
    selection: Selection<'_>,
) -> Result<Vec<Commit>, Stop> {
    let (command, selection) = match selection {
        Selection::Range { base, head } => {
            let range = base.map_or_else(|| head.to_owned(), |base| format!("{base}..{head}"));
            let base = base.map(str::to_owned);
            let command = Command::ListCommits { base, head: head.to_owned(), skip, count };
            (Some(command), ["--end-of-options", &range, "--"].map(OsString::from).to_vec())
        }
        Selection::Filtered(arguments) => (None, arguments),
    };
    // Git ends every text at its first NUL, so no field contains one. A newline ends each commit.
    let options = [
        format!("--format={COMMIT_FORMAT}"),
        format!("--skip={}", skip.min(MAX_SKIP)),
        format!("--max-count={count}"),
    ];
    let arguments = options.map(OsString::from).into_iter().chain(selection);
    let mut git =
        plumbing::start(context, command, context.command(LIST_COMMITS, arguments)).await?;
    let mut commits = Vec::new();
    let mut message_room = MAX_LIST_MESSAGE_BYTES;
    while let Some(id) = git.next_text(0).await? {
        let tree = git.text(0).await?;
        let parents = git.field(0, MAX_PARENTS_BYTES).await?;
        if parents.len() > MAX_PARENTS_BYTES {
            return Err(Stop::TooLarge("a commit has too many parents"));
        }
        let parents = lossy(&parents).split_ascii_whitespace().map(str::to_owned).collect();
        let author = read_identity(&mut git).await?;
        let committer = read_identity(&mut git).await?;

        // Read past the limit, so that a character that spans it is dropped and not replaced.
        let mut message = lossy(&git.field(0, MAX_MESSAGE_BYTES + size_of::<char>()).await?);
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        shorten(&mut message, message_room.max(SHORT_MESSAGE_BYTES));
        let message = message.trim_end_matches('\n').to_owned();
        message_room = message_room.saturating_sub(json_len(&message));
        if !git.field(b'\n', 0).await?.is_empty() || !context.is_id(&id) {
            return Err(unexpected_output("rev-list").into());
        }

        let commit = Commit { id, tree, parents, author, committer, message };
        budget.add(&commit)?;
        commits.push(commit);
    }
    git.finish().await?;
    Ok(commits)
}

/// Reads a name, an address and a date. Git leaves the malformed ones empty.
async fn read_identity(git: &mut Process) -> Result<Identity, QueryError> {
    let name = read_name(git).await?;
    let email = read_name(git).await?;
    Ok(identity(name, email, &git.text(0).await?))
}

/// `date` is in git's raw format. A malformed one becomes the epoch.
pub(super) fn identity(name: String, email: String, date: &str) -> Identity {
    let (seconds, zone) = date.split_once(' ').unwrap_or_default();
    let seconds = seconds.parse::<i64>().ok().filter(|seconds| (0..=MAX_TIME).contains(seconds));
    let zone = zone.parse::<i32>().unwrap_or(0);
    let minutes = zone / 100 * 60 + zone % 100;
    let offset_minutes = if minutes.abs() < 24 * 60 { minutes } else { 0 };
    Identity { name, email, time: Timestamp::from_secs(seconds.unwrap_or(0)), offset_minutes }
}

async fn read_name(git: &mut Process) -> Result<String, QueryError> {
    let mut name = lossy(&git.field(0, MAX_NAME_BYTES).await?);
    shorten(&mut name, MAX_NAME_BYTES);
    Ok(name)
}

/// Cuts `text` so that it takes at most `max_len` bytes in JSON.
fn shorten(text: &mut String, max_len: usize) {
    // An escape takes at most six bytes.
    if text.len() * 6 <= max_len {
        return;
    }
    let mut len = 0;
    let excess = text.char_indices().find(|(_, character)| {
        len += match character {
            '"' | '\\' | '\n' | '\r' | '\t' => 2,
            '\0'..='\x1f' => 6,
            _ => character.len_utf8(),
        };
        len > max_len
    });
    if let Some((end, _)) = excess {
        text.truncate(end);
    }
}
