//! The route that searches the files of a revision.

use serde::Serialize;
use trued_model::wire::content::{
    Answer, ContentQuery, FoundLine, GitBytes, MatchedFile, ObjectQuery, Search,
};
use utoipa::ToSchema;

use super::context::Context;
use super::errors::unexpected_answer;
use super::inputs;
use super::objects::path_base64;
use super::reply::Reply;
use super::request::ApiRequest;
use super::routes::Route;
use crate::service::ContentError;

/// These keep git's arguments small. The limits of time and memory stop what they do not.
const MAX_PATTERN_BYTES: usize = 4 << 10;
const MAX_PATHS: usize = 100;
const MAX_PATH_BYTES: usize = 4 << 10;
const MAX_CONTEXT: usize = 100;
const DEFAULT_MATCHES: usize = 1_000;
/// More would not fit in an answer.
const MAX_MATCHES: usize = 100_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::read("/grep", grep)
            .named("grep", "Search the text files of a revision")
            .query(&[
                "pattern",
                "ref",
                "branch",
                "path",
                "exclude",
                "fixed",
                "ignore_case",
                "context",
                "max_matches",
            ])
            .repeated(&["path", "exclude"])
            .strict()
            .returns::<MatchesJson>(200),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Matches)]
struct MatchesJson {
    /// The commit that was searched.
    sha: String,
    /// Whether the search stopped at a limit, so that matches may be missing.
    truncated: bool,
    files: Vec<FileJson>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = MatchedFile)]
struct FileJson {
    path: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_base64: Option<String>,
    lines: Vec<LineJson>,
}

impl From<MatchedFile> for FileJson {
    fn from(MatchedFile { path, lines }: MatchedFile) -> Self {
        let lines = lines.into_iter().map(Into::into).collect();
        Self { path: path.to_string(), path_base64: path_base64(&path), lines }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = FoundLine)]
struct LineJson {
    /// Counts from one.
    number: u64,
    /// False for a line of context.
    #[serde(rename = "match")]
    is_match: bool,
    text: String,
    /// The exact text, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    text_base64: Option<String>,
    /// Present if `text` is only the first 4 KiB of the line.
    #[serde(skip_serializing_if = "Option::is_none")]
    truncated: Option<bool>,
}

impl From<FoundLine> for LineJson {
    fn from(FoundLine { number, is_match, text, is_truncated }: FoundLine) -> Self {
        Self {
            number,
            is_match,
            text: text.to_string(),
            text_base64: path_base64(&text),
            truncated: is_truncated.then_some(true),
        }
    }
}

async fn grep(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let commit = match request.text("branch").map(inputs::branch).transpose()? {
        None => request.revision("ref"),
        Some(_) if request.bytes("ref").is_some() => {
            return Err(ContentError::Invalid("give either ref or branch".to_owned()));
        }
        Some(branch) => GitBytes([b"refs/heads/", branch.0.as_slice()].concat()),
    };
    let query = ObjectQuery::Grep { commit, search: search(request)? };
    let answer = context.ask(ContentQuery::Objects(query)).await?;
    let Answer::Matches { commit, files, is_truncated } = answer else {
        return Err(unexpected_answer());
    };
    let files = files.into_iter().map(Into::into).collect();
    context.json(&MatchesJson { sha: commit, truncated: is_truncated, files })
}

pub(super) fn search(request: &ApiRequest) -> Result<Search, ContentError> {
    let invalid = |message: String| Err(ContentError::Invalid(message));
    let pattern = request.bytes("pattern").unwrap_or_default();
    if !(1..=MAX_PATTERN_BYTES).contains(&pattern.len()) || pattern.contains(&0) {
        return invalid(format!("pattern must have 1 to {MAX_PATTERN_BYTES} bytes, and no NUL"));
    }
    let context = request.number("context")?.unwrap_or(0);
    if context > MAX_CONTEXT {
        return invalid(format!("context must not exceed {MAX_CONTEXT}"));
    }
    Ok(Search {
        pattern: GitBytes(pattern),
        is_fixed: request.flag("fixed")?,
        ignores_case: request.flag("ignore_case")?,
        included: paths(request, "path")?,
        excluded: paths(request, "exclude")?,
        context,
        max_matches: request.number("max_matches")?.unwrap_or(DEFAULT_MATCHES).min(MAX_MATCHES),
    })
}

fn paths(request: &ApiRequest, name: &str) -> Result<Vec<GitBytes>, ContentError> {
    let paths: Vec<_> = request.values(name).take(MAX_PATHS + 1).collect();
    let is_valid = |path: &Vec<u8>| path.len() <= MAX_PATH_BYTES && !path.contains(&0);
    if paths.len() > MAX_PATHS || !paths.iter().all(is_valid) {
        return Err(ContentError::Invalid(format!(
            "{name} may have {MAX_PATHS} values of {MAX_PATH_BYTES} bytes, without NUL"
        )));
    }
    Ok(paths.into_iter().map(GitBytes).collect())
}
