//! The API, as the commands ask it.

mod call;

use super::args::Global;
use super::failure::{Exit, Failure};
use super::settings;
use crate::http::problem::Problem;
use axum::body::Body;
use axum::http::{Method, Request, header};
use call::{CallError, Caller};
use reqwest::Url;
use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longest that a body may take with its answer: a repository of many gigabytes.
const STREAMING: Duration = Duration::from_hours(12);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_mins(1);
/// Longest wait for what goals return: two versions of one may each take its timeout, and the answer says which did.
const LOOKING: Duration = Duration::from_mins(30);

/// What `trued up` writes into its data directory for the commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpFile {
    /// Address of the API.
    pub url: String,
    /// The process.
    pub pid: u32,
}

impl UpFile {
    /// Where it is below a data directory.
    #[must_use]
    pub fn path(data: &Path) -> PathBuf {
        data.join("up.json")
    }
}

/// A client of one API.
#[derive(Debug, Clone)]
pub struct Client {
    caller: Caller,
    base: Url,
    token: Option<String>,
    patience: Duration,
}

/// The variable that holds a token.
const TOKEN: &str = "TRUED_TOKEN";

impl Client {
    /// The API that `--url` or the data directory names.
    ///
    /// # Errors
    /// When neither does, or the configuration that is named cannot be read.
    pub fn new(global: &Global) -> anyhow::Result<Self> {
        if global.config.is_some() {
            // Nothing of it is used here: one that is named and is no good is told all the same.
            settings::layers(global)?;
        }
        let text = match &global.url {
            Some(url) => url.clone(),
            None => from_data(&global.data)?,
        };
        let no_address = || {
            let failure = Failure::usage(format!("{text:?} is not an address such as http://127.0.0.1:7080"));
            if text.contains("://") { failure } else { failure.hint(format!("http://{text} may be meant")) }
        };
        let mut base: Url = text.parse().map_err(|_| no_address())?;
        if !matches!(base.scheme(), "http" | "https") {
            return Err(no_address().into());
        }
        base.set_path("/api/v1/");
        let caller = Caller::new(&base)?;
        Ok(Self { caller, base, token: token(global)?, patience: PATIENCE })
    }

    /// The same for questions that evaluate goals.
    #[must_use]
    pub fn for_goals(self) -> Self {
        Self { patience: LOOKING, ..self }
    }

    /// Asks: path parts are escaped, a query may follow.
    ///
    /// # Errors
    /// When nobody answers, or the answer is no.
    pub async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> anyhow::Result<T> {
        self.send(Method::GET, self.address(path, query)?, Content::none(self.patience)).await
    }

    /// Asks for a change.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn post<T: DeserializeOwned>(&self, path: &[&str], body: &impl Serialize) -> anyhow::Result<T> {
        self.send(Method::POST, self.address(path, &[])?, Content::json(body, self.patience)?).await
    }

    /// Asks for a setting.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn put<T: DeserializeOwned>(&self, path: &[&str], body: &impl Serialize) -> anyhow::Result<T> {
        self.send(Method::PUT, self.address(path, &[])?, Content::json(body, self.patience)?).await
    }

    /// Streams bytes and asks about them.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn ask_about<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        bytes: Vec<u8>,
    ) -> anyhow::Result<T> {
        self.stream(path, query, bytes.into()).await
    }

    /// The same with a body that comes bit by bit.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn stream<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        bytes: Body,
    ) -> anyhow::Result<T> {
        let content = Content { kind: "application/octet-stream", body: bytes, patience: STREAMING };
        self.send(Method::POST, self.address(path, query)?, content).await
    }

    fn address(&self, path: &[&str], query: &[(&str, String)]) -> anyhow::Result<Url> {
        let mut url = self.base.clone();
        url.path_segments_mut()
            .map_err(|()| Failure::usage("the address has no path"))?
            .pop_if_empty()
            .extend(path);
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        Ok(url)
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        url: Url,
        content: Content,
    ) -> anyhow::Result<T> {
        let path =
            url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, self.at());
        if !content.kind.is_empty() {
            request = request.header(header::CONTENT_TYPE, content.kind);
        }
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(content.body)?;
        let answer = self.caller.call(request, content.patience).await;
        let answer = answer.map_err(|error| self.silent(&error, content.patience))?;
        let (status, bytes) = (answer.status(), answer.into_body());
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(|error| {
                Failure::new(Exit::Failed, format!("{} answered what cannot be read: {error}", self.base))
                    .into()
            });
        }
        Err(match serde_json::from_slice::<Problem>(&bytes) {
            Ok(problem) => failure(problem),
            Err(_) => Failure::new(
                Exit::Failed,
                format!("{}: {status}: {}", self.base, String::from_utf8_lossy(&bytes).trim()),
            ),
        }
        .into())
    }

    /// Host and port.
    fn at(&self) -> String {
        let (host, port) = (self.base.host_str().unwrap_or_default(), self.base.port_or_known_default());
        format!("{host}:{}", port.unwrap_or_default())
    }

    fn silent(&self, error: &CallError, patience: Duration) -> Failure {
        let at = self.at();
        if matches!(error, CallError::TimedOut) {
            return Failure::new(Exit::TimedOut, format!("{at} did not answer within {patience:?}"));
        }
        let failure = Failure::new(Exit::Unreachable, format!("nobody answers at {at}: {error}"));
        if error.to_string().contains("certificate") {
            return failure
                .hint("SSL_CERT_FILE names a file with the authority that its certificate is from");
        }
        failure
            .hint("does `trued up` (or `trued serve`) run? another address is given with --url or TRUED_URL")
    }
}

/// What goes out with a request.
struct Content {
    kind: &'static str,
    body: Body,
    patience: Duration,
}

impl Content {
    fn none(patience: Duration) -> Self {
        Self { kind: "", body: Body::empty(), patience }
    }

    fn json(body: &impl Serialize, patience: Duration) -> anyhow::Result<Self> {
        Ok(Self { kind: "application/json", body: serde_json::to_vec(body)?.into(), patience })
    }
}

/// The token to ask with: a file's, else the environment's. None: whoever sits at the API's machine may need none.
fn token(global: &Global) -> anyhow::Result<Option<String>> {
    let (text, given) = match &global.token_file {
        Some(path) => {
            let text = std::fs::read_to_string(path);
            let unread =
                |error| Failure::usage(format!("cannot read the token in {}: {error}", path.display()));
            (text.map_err(unread)?, path.display().to_string())
        }
        None => (std::env::var(TOKEN).unwrap_or_default(), TOKEN.to_owned()),
    };
    let token = text.trim();
    let plain = token.bytes().all(|byte| byte.is_ascii_graphic());
    if plain && (global.token_file.is_none() || !token.is_empty()) {
        return Ok((!token.is_empty()).then(|| token.to_owned()));
    }
    Err(Failure::usage(format!("{given} holds no token")).hint("`trued token create` makes one").into())
}

fn from_data(data: &Path) -> anyhow::Result<String> {
    let path = UpFile::path(data);
    let Ok(text) = std::fs::read_to_string(&path) else {
        let why = if data.is_dir() { "" } else { ": there is no such directory" };
        let hint = match above(data) {
            _ if UpFile::path(Path::new("")).is_file() => "this directory is one: say --data .".to_owned(),
            Some(found) => format!("{} is a data directory: name it with --data, or run this beside it", found.display()),
            None => "run it in the directory that holds `trued-data`, name that of a `trued up` with --data, or an API with \
                     --url; `trued up` starts a fleet"
                .to_owned(),
        };
        return Err(Failure::new(Exit::Unreachable, format!("nothing runs in {}{why}", data.display()))
            .hint(hint)
            .into());
    };
    let file: UpFile = serde_json::from_str(&text)
        .map_err(|error| Failure::new(Exit::Failed, format!("{}: {error}", path.display())))?;
    if is_left(data) {
        let message = format!("nothing runs in {}: the `trued up` that did was killed", data.display());
        return Err(Failure::new(Exit::Unreachable, message)
            .hint("`trued up` goes on with what is there")
            .into());
    }
    Ok(file.url)
}

/// Whether the address is that of a `trued up` that ended without taking it back: another fleet may answer there by now.
fn is_left(data: &Path) -> bool {
    // Whoever finds no lock, or may not read it, asks there.
    let Ok(lock) = File::open(data.join("lock")) else { return false };
    flock(&lock, FlockOperation::NonBlockingLockShared).is_ok()
}

/// The data directory of this name beside or above the directory that somebody works in.
fn above(data: &Path) -> Option<PathBuf> {
    let here = std::env::current_dir().ok().filter(|_| data.is_relative())?;
    let name = data.file_name()?;
    here.ancestors().skip(1).map(|above| above.join(name)).find(|path| UpFile::path(path).is_file())
}

fn failure(problem: Problem) -> Failure {
    let exit = match problem.code.as_str() {
        "bad-request" | "not-found" | "unauthorized" | "forbidden" => Exit::Usage,
        "unsafe" => Exit::Unsafe,
        "unavailable" => Exit::Unreachable,
        _ => Exit::Failed,
    };
    Failure { exit, message: problem.message, hint: problem.hint }
}

#[cfg(test)]
mod tests {
    use super::super::args::{Log, Output};
    use super::super::failure::exit_of;
    use super::*;

    fn global(url: Option<&str>, data: &Path) -> Global {
        Global {
            url: url.map(ToOwned::to_owned),
            token_file: None,
            data: data.to_owned(),
            output: Output::Table,
            log_format: Log::Text,
            config: None,
        }
    }

    #[test]
    fn names_with_slashes_are_one_part_of_the_path() {
        let client = Client::new(&global(Some("http://127.0.0.1:1"), Path::new("."))).unwrap();
        let url = client.address(&["repositories", "group/repo"], &[]).unwrap();
        assert_eq!(url.as_str(), "http://127.0.0.1:1/api/v1/repositories/group%2Frepo");
    }

    #[test]
    fn two_versions_of_a_goal_may_each_take_longer_than_other_answers() {
        let client = Client::new(&global(Some("http://127.0.0.1:1"), Path::new("."))).unwrap();
        assert_eq!(client.patience, PATIENCE);
        assert!(client.for_goals().patience > 2 * PATIENCE);
    }

    #[test]
    fn an_address_that_a_killed_one_left_leads_to_nobody() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        std::fs::write(UpFile::path(data), r#"{"url":"http://127.0.0.1:1","pid":1}"#).unwrap();
        assert_eq!(from_data(data).unwrap(), "http://127.0.0.1:1");
        let lock = File::create(data.join("lock")).unwrap();
        let error = from_data(data).unwrap_err();
        assert_eq!(exit_of(&error), Exit::Unreachable);
        assert!(error.to_string().ends_with("the `trued up` that did was killed"), "{error}");
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        assert_eq!(from_data(data).unwrap(), "http://127.0.0.1:1");
    }

    #[tokio::test]
    async fn nobody_there_is_exit_code_5_and_a_wrong_address_2() {
        let directory = tempfile::tempdir().unwrap();
        let error = Client::new(&global(None, directory.path())).unwrap_err();
        assert_eq!(exit_of(&error), Exit::Unreachable);
        let client = Client::new(&global(Some("http://127.0.0.1:1"), directory.path())).unwrap();
        let error = client.get::<serde_json::Value>(&["status"], &[]).await.unwrap_err();
        assert_eq!(exit_of(&error), Exit::Unreachable);
        let error = Client::new(&global(Some("ftp://x"), directory.path())).unwrap_err();
        assert_eq!(exit_of(&error), Exit::Usage);
    }
}
