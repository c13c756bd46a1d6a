//! Client for a remote Git repository and its LFS server.
//!
//! Credentials reach git and ssh only through the environment and private files, are sent only to
//! the upstream's origin, and are removed from errors. Git follows no redirects:
//! [`Upstream::connect`] resolves them first. Git reaches no other server, and LFS requests reach
//! no private address that is not the upstream's own. Dropping a future terminates its processes.

mod addresses;
mod connector;
mod credentials;
pub mod lfs;
mod settings;
mod throttle;
mod url;

pub use credentials::Credentials;
pub use settings::OutboundSettings;
pub use throttle::Throttled;
pub use url::{UpstreamUrl, UrlError};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use tokio::io::AsyncReadExt as _;
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitCommand, GitOutput, Transport};
use trued_model::fleet::ObjectFormat;
use trued_runtime::body::ByteStream;
use trued_runtime::http::describe_error;

use connector::{Connector, REFUSING_PROXY};
use url::Location;

/// Maximum number of redirects for one request.
const MAX_REDIRECTS: usize = 5;
/// Timeout for git commands that transfer no objects.
const QUERY_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum size of a ref listing in bytes. Allows about three million refs.
const MAX_LISTING: usize = 256 << 20;
/// Maximum size in bytes of an advertisement that has capabilities but no refs.
const MAX_CAPABILITIES: usize = 64 << 10;
/// Maximum output in bytes of a git command that lists no refs.
const MAX_OUTPUT: usize = 1 << 20;
/// Maximum output in bytes of `git count-objects -v`.
const MAX_COUNT_OUTPUT: usize = 1 << 10;
/// Maximum number of characters in an error message from the upstream.
const MAX_MESSAGE: usize = 1000;

/// Receives git's total CPU time every second. The value stops growing if the transfer stalls.
pub type OnProgress<'a> = &'a (dyn Fn(Duration) + Send + Sync);

/// Local resources and limits for an [`Upstream`].
#[derive(Debug, Clone)]
pub struct UpstreamOptions {
    pub git: Git,
    /// Existing directory in which a temporary directory for key files is created.
    pub scratch: PathBuf,
    /// Certificate authorities, proxies and allowed networks.
    pub outbound: OutboundSettings,
    /// Timeout for one clone or fetch.
    pub timeout: Duration,
    /// Cancels all operations.
    pub cancel: CancellationToken,
}

/// The refs that an upstream advertises.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteRefs {
    /// Object format, or `None` if the upstream is empty and does not advertise one.
    pub format: Option<ObjectFormat>,
    /// Full name of the branch that HEAD points to, or `None` if HEAD is detached or unborn.
    pub head: Option<String>,
    /// Object IDs by full ref name, without HEAD and peeled tags. Names need not be UTF-8.
    pub refs: BTreeMap<Vec<u8>, String>,
}

/// The upstream has answered, and lacks the repository or denies access to it.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Denied {
    reason: String,
    /// Whether it has accepted the credentials, and has no such repository for them.
    pub is_gone: bool,
    /// Whether it has rejected the credentials themselves.
    pub is_failed_login: bool,
}

impl Denied {
    const fn new(reason: String) -> Self {
        Self { reason, is_gone: false, is_failed_login: false }
    }
}

/// Whether `ssh` itself reports that it has not reached the server. Servers word a denial in many
/// ways, so every other failure counts as one.
fn is_ssh_outage(stderr: &str) -> bool {
    let starts = ["ssh: ", "kex_exchange_identification: ", "client_loop: ", "Connection "];
    stderr.lines().any(|line| starts.iter().any(|start| line.starts_with(start)))
}

impl RemoteRefs {
    /// Parses the output of `git ls-remote --symref`.
    fn parse(output: &[u8]) -> Self {
        let mut listing = Self::default();
        for line in output.split(|byte| *byte == b'\n') {
            let Some(tab) = line.iter().position(|byte| *byte == b'\t') else { continue };
            let target = String::from_utf8_lossy(&line[..tab]);
            let name = &line[tab + 1..];
            if let Some(branch) = target.strip_prefix("ref: ") {
                if name == b"HEAD" {
                    listing.head = Some(branch.to_owned());
                }
                continue;
            }
            let is_sha1 = target.len() == ObjectFormat::Sha1.hex_len();
            listing.format = Some(if is_sha1 { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 });
            if name.starts_with(b"refs/") && !name.ends_with(b"^{}") {
                listing.refs.insert(name.to_vec(), target.into_owned());
            }
        }
        listing
    }
}

/// A remote repository. Dropping it deletes its key files.
pub struct Upstream {
    /// The URL after redirects.
    url: UpstreamUrl,
    credentials: Credentials,
    options: UpstreamOptions,
    connector: Connector,
    /// Git settings, which may contain secrets.
    settings: Vec<(String, String)>,
    files: tempfile::TempDir,
}

impl fmt::Debug for Upstream {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Upstream").field("url", &self.url.as_str()).finish_non_exhaustive()
    }
}

impl Upstream {
    /// Prepares access to an upstream. For HTTP, sends a request to resolve redirects.
    ///
    /// # Errors
    /// Fails if SSH credentials are incomplete, or if an HTTP upstream is unreachable, rejects the
    /// credentials ([`Denied`]) or redirects to another host.
    pub async fn connect(
        url: &UpstreamUrl,
        credentials: Credentials,
        options: UpstreamOptions,
    ) -> anyhow::Result<Self> {
        Self::connect_below("", url, credentials, options).await
    }

    /// Like [`Self::connect`], but follows only redirects to paths that start with `directory`,
    /// which has no leading slash.
    pub async fn connect_below(
        directory: &str,
        url: &UpstreamUrl,
        credentials: Credentials,
        options: UpstreamOptions,
    ) -> anyhow::Result<Self> {
        let files = tempfile::tempdir_in(&options.scratch).context("cannot store credentials")?;
        let connector = Connector::new(&url.location, &options)?;
        let mut upstream =
            Self { url: url.clone(), credentials, options, connector, settings: Vec::new(), files };
        if let Location::Http(url) = &url.location {
            upstream.url = upstream.resolve_redirects(url, directory).await?;
        }
        upstream.settings = upstream.transport_settings().await?;
        Ok(upstream)
    }

    /// Returns the URL after redirects.
    pub const fn url(&self) -> &UpstreamUrl {
        &self.url
    }

    /// Lists the upstream's refs and HEAD. Over SSH, this is the first call to return [`Denied`].
    pub async fn list_refs(&self) -> anyhow::Result<RemoteRefs> {
        let command = self.command(None, &["ls-remote", "--symref", "--", self.url.as_str()]);
        let output = command.run(b"", MAX_LISTING, QUERY_TIMEOUT, &self.options.cancel).await?;
        let has_answered =
            matches!(self.url.location, Location::Ssh(_)) && !is_ssh_outage(&output.stderr);
        self.check_output(&output).map_err(|error| {
            if has_answered { Denied::new(error.to_string()).into() } else { error }
        })?;
        let mut listing = RemoteRefs::parse(&output.stdout);
        if listing.format.is_none() {
            listing.format = self.advertised_format().await?;
        }
        Ok(listing)
    }

    /// Reads the object format of an empty upstream from its capabilities. `git ls-remote` does not
    /// print it, and `git clone` ignores it before version 2.41.
    async fn advertised_format(&self) -> anyhow::Result<Option<ObjectFormat>> {
        let advertisement = match &self.url.location {
            Location::Http(url) => {
                let response = self.request_advertisement(&advertisement_url(url)?).await?;
                let status = response.status();
                ensure!(status == StatusCode::OK, "the upstream returned {status}");
                read_body(response, MAX_CAPABILITIES).await?
            }
            Location::Ssh(server) => {
                let mut arguments = vec!["-oSendEnv=GIT_PROTOCOL".to_owned()];
                arguments.extend(server.ssh_arguments("git-upload-pack", None));
                let command = self.ssh(&arguments).env("GIT_PROTOCOL", "version=2".into());
                // A flush packet ends the session.
                let cancel = &self.options.cancel;
                let output = command.run(b"0000", MAX_CAPABILITIES, QUERY_TIMEOUT, cancel).await?;
                if output.stdout.is_empty() {
                    self.check_output(&output)?;
                }
                output.stdout
            }
        };

        let advertisement = String::from_utf8_lossy(&advertisement);
        let Some((_, rest)) = advertisement.split_once("object-format=") else { return Ok(None) };
        Ok(Some(if rest.starts_with("sha256") { ObjectFormat::Sha256 } else { ObjectFormat::Sha1 }))
    }

    /// Creates a bare repository at `repository` with all of the upstream's refs and its HEAD.
    pub async fn clone_mirror(
        &self,
        repository: &Path,
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<()> {
        let path = std::path::absolute(repository)?.display().to_string();
        let arguments =
            ["clone", "--mirror", "--quiet", "--template=", "--", self.url.as_str(), path.as_str()];
        self.transfer(self.command(None, &arguments), b"", on_progress).await?;

        // Before version 2.41, git clones an empty repository as SHA-1 whatever its format.
        let count = self.command(Some(repository), &["count-objects", "-v"]);
        let output = count.run(b"", MAX_COUNT_OUTPUT, QUERY_TIMEOUT, &self.options.cancel).await?;
        let is_empty = output.stdout.starts_with(b"count: 0\nsize: 0\nin-pack: 0\n");
        if is_empty && self.advertised_format().await? == Some(ObjectFormat::Sha256) {
            for (key, value) in
                [("core.repositoryFormatVersion", "1"), ("extensions.objectFormat", "sha256")]
            {
                let command = self.command(Some(repository), &["config", key, value]);
                self.transfer(command, b"", on_progress).await?;
            }
        }
        Ok(())
    }

    /// Makes the matching refs of a bare repository equal to the upstream's, and deletes those that
    /// the upstream lacks. Transfers only missing objects. Creates the repository with `format` if
    /// it does not exist. HEAD is not changed.
    ///
    /// A pattern is a full ref name with at most one `*`, such as `refs/heads/*`. A leading `^`
    /// excludes refs. A name without `*` must exist upstream. Refs can move after
    /// [`Self::list_refs`], so read the result from `repository`.
    ///
    /// # Errors
    /// Fails if a pattern is invalid or the upstream is shallow. The latter deletes `repository`.
    pub async fn fetch(
        &self,
        repository: &Path,
        format: ObjectFormat,
        patterns: &[String],
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<()> {
        let refspecs = patterns
            .iter()
            .map(String::as_str)
            .map(refspec_line)
            .collect::<anyhow::Result<Vec<_>>>()?;

        if !repository.join("HEAD").exists() {
            let path = std::path::absolute(repository)?.display().to_string();
            let format = format!("--object-format={format}");
            let arguments = ["init", "--bare", "--template=", format.as_str(), path.as_str()];
            self.transfer(self.command(None, &arguments), b"", on_progress).await?;
        }

        // Without a refspec, git would fetch HEAD.
        if refspecs.is_empty() {
            return Ok(());
        }
        // Without `--update-shallow`, git skips the refs that lack history and still succeeds.
        let fetch =
            "fetch --quiet --prune --no-tags --no-write-fetch-head --update-shallow --stdin --";
        let arguments: Vec<_> = fetch.split(' ').chain([self.url.as_str()]).collect();
        let command = self.command(Some(repository), &arguments);
        self.transfer(command, refspecs.concat().as_bytes(), on_progress).await?;

        if repository.join("shallow").try_exists()? {
            // No later fetch would add the missing history.
            tokio::fs::remove_dir_all(repository).await.context("cannot delete a shallow copy")?;
            bail!("the upstream is a shallow repository");
        }
        Ok(())
    }

    async fn transfer(
        &self,
        command: GitCommand,
        input: &[u8],
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<()> {
        let UpstreamOptions { timeout, cancel, .. } = &self.options;
        let git = command.spawn()?;
        let output =
            git.finish_with_progress(input, MAX_OUTPUT, *timeout, cancel, on_progress).await?;
        self.check_output(&output)
    }

    fn command(&self, repository: Option<&Path>, arguments: &[&str]) -> GitCommand {
        let arguments = arguments.iter().map(OsString::from).collect();
        let transport = match self.url.location {
            Location::Http(_) => Transport::HttpOrHttps,
            Location::Ssh(_) => Transport::Ssh,
        };
        let command = self.options.git.command(repository, arguments).allow_transport(transport);
        self.settings.iter().fold(command, |command, (key, value)| command.setting(key, value))
    }

    /// Builds an `ssh` command. It runs as an alias, so that it is controlled and limited like git.
    fn ssh(&self, arguments: &[String]) -> GitCommand {
        let mut alias = vec!["ssh"];
        alias.extend(arguments.iter().map(String::as_str));
        self.command(None, &alias)
    }

    /// Converts a failure of git or `ssh` to an error without secrets.
    fn check_output(&self, output: &GitOutput) -> anyhow::Result<()> {
        if !output.ok() {
            // The banner of `ssh` would tell the user to edit our temporary known hosts file.
            let is_wrong_host_key = output.stderr.contains("Host key verification failed");
            if is_wrong_host_key && !self.credentials.inherit_ssh {
                bail!(
                    "Host key verification failed: the upstream's key is not in the known hosts \
                     file"
                );
            }
            if output.stderr.contains(REFUSING_PROXY) {
                bail!(
                    "the upstream told git to download from another server, which is not allowed"
                );
            }
        }
        ensure!(
            !output.failed_to_allocate(),
            "git needs more memory than worker.git_memory allows: {}",
            self.redact(&output.error_message())
        );
        ensure!(output.ok(), "{}", self.redact(&output.error_message()));
        Ok(())
    }

    async fn transport_settings(&self) -> anyhow::Result<Vec<(String, String)>> {
        let mut settings = vec![("http.proxy".to_owned(), REFUSING_PROXY.to_owned())];
        let mut set = |key: &str, value: &str| settings.push((key.to_owned(), value.to_owned()));
        let Location::Http(url) = &self.url.location else {
            let ssh = self.credentials.ssh_command(self.files.path())?;
            set("ssh.variant", "ssh");
            set("alias.ssh", &format!("!{ssh}"));
            set("core.sshCommand", &ssh);
            return Ok(settings);
        };

        if let Some(basic) = self.credentials.basic() {
            let key = format!("http.{}.extraHeader", url.origin().ascii_serialization());
            set(&key, &format!("Authorization: Basic {basic}"));
        }

        let outbound = &self.options.outbound;
        let uses_tls = |url: &Url| url.scheme() == "https";
        if uses_tls(url) || outbound.proxies.for_url(url).is_some_and(uses_tls) {
            let bundle = outbound.roots.to_pem();
            let path = credentials::write_private(self.files.path(), "ca.pem", &bundle)?;
            set("http.sslCAInfo", &path);
            set("http.proxySSLCAInfo", &path);
        }
        settings.extend(self.connector.git_settings(url).await?);
        Ok(settings)
    }

    /// Returns the repository's URL after redirects. Git cannot restrict redirects to one host.
    async fn resolve_redirects(&self, url: &Url, directory: &str) -> anyhow::Result<UpstreamUrl> {
        let mut url = advertisement_url(url)?;
        for _ in 0..=MAX_REDIRECTS {
            let response = self.request_advertisement(&url).await?;
            self.connector.pin(&response);
            if let Some(target) = redirect_target(&response) {
                ensure!(
                    is_same_server(&url, &target),
                    Denied::new(format!(
                        "the upstream redirects to another host or port ({}); if you trust it, \
                         use its URL",
                        self.redact(&target.origin().ascii_serialization())
                    ))
                );
                // Forges ignore case.
                let path = target.path().trim_start_matches('/').to_ascii_lowercase();
                ensure!(
                    path.starts_with(&directory.to_ascii_lowercase()),
                    Denied {
                        reason: format!("the upstream redirects away from {directory}"),
                        is_gone: true,
                        is_failed_login: false,
                    }
                );
                url = target;
                continue;
            }

            Throttled::check(response.status(), response.headers(), trued_runtime::clock::now())?;
            match response.status() {
                StatusCode::OK => {}
                status @ (StatusCode::UNAUTHORIZED
                | StatusCode::FORBIDDEN
                | StatusCode::NOT_FOUND) => {
                    let hint = "check the URL and the credentials";
                    let reason = format!("the upstream returned {status}; {hint}");
                    bail!(Denied {
                        reason,
                        is_gone: status == StatusCode::NOT_FOUND,
                        is_failed_login: status == StatusCode::UNAUTHORIZED
                    })
                }
                status => bail!("the upstream returned {status}"),
            }

            url.set_query(None);
            let base = url.as_str().strip_suffix("/info/refs");
            let base = base.ok_or_else(|| {
                Denied::new("the upstream redirects to a page that is not a repository".to_owned())
            })?;
            return Ok(base.parse()?);
        }
        bail!("the upstream redirects more than {MAX_REDIRECTS} times")
    }

    /// Sends the credentials, so `url` must be on the upstream's server.
    async fn request_advertisement(&self, url: &Url) -> anyhow::Result<Response> {
        let request = self.request(Method::GET, url).await?.header("Git-Protocol", "version=2");
        self.send(self.authorize(request)).await
    }

    async fn request(&self, method: Method, url: &Url) -> anyhow::Result<RequestBuilder> {
        let client = self.connector.client(url).await;
        let client = client.map_err(|error| anyhow!(self.redact(&format!("{error:#}"))))?;
        Ok(client.request(method, url.clone()))
    }

    /// Adds the credentials to a request. The caller must have checked its origin.
    fn authorize(&self, request: RequestBuilder) -> RequestBuilder {
        match self.credentials.basic() {
            Some(basic) => request.header(AUTHORIZATION, format!("Basic {basic}")),
            None => request,
        }
    }

    async fn send(&self, request: RequestBuilder) -> anyhow::Result<Response> {
        let response = self.options.cancel.run_until_cancelled(request.send()).await;
        response.context("the request was cancelled")?.map_err(|error| {
            anyhow!("cannot reach the upstream: {}", self.redact(&describe_error(error)))
        })
    }

    /// Removes secrets from a message that the upstream can influence, and makes it one short line.
    fn redact(&self, message: &str) -> String {
        let mut secrets: Vec<_> =
            self.credentials.basic().into_iter().chain(self.credentials.token.clone()).collect();
        if let Location::Http(url) = &self.url.location {
            secrets.extend(self.connector.secrets(url));
        }
        let mut redacted = message.to_owned();
        for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
            redacted = redacted.replace(secret.as_str(), "***");
        }

        // `ssh` frames its warnings with `@`, so words without any other character are dropped.
        let words: Vec<_> = redacted
            .split(|c: char| c.is_control() || c == ' ')
            .filter(|word| word.contains(|c| c != '@'))
            .collect();
        words.join(" ").chars().take(MAX_MESSAGE).collect()
    }
}

/// Converts a ref pattern to a line for `git fetch --stdin`.
fn refspec_line(pattern: &str) -> anyhow::Result<String> {
    let name = pattern.strip_prefix('^').unwrap_or(pattern);
    // A colon would select another destination, and a newline would start another refspec.
    let is_valid = name.starts_with("refs/") && !name.contains([':', '\n']);
    ensure!(is_valid, "invalid ref pattern {pattern:?}");
    let is_excluded = name != pattern;
    Ok(if is_excluded { format!("^{name}\n") } else { format!("+{name}:{name}\n") })
}

fn advertisement_url(repository: &Url) -> anyhow::Result<Url> {
    let base = repository.as_str().trim_end_matches('/');
    Ok(Url::parse(&format!("{base}/info/refs?service=git-upload-pack"))?)
}

fn body_stream(response: Response) -> ByteStream {
    response.bytes_stream().map_err(|error| std::io::Error::other(describe_error(error))).boxed()
}

/// Returns at most the first `limit` bytes of a response.
async fn read_body(response: Response, limit: usize) -> std::io::Result<Vec<u8>> {
    let mut body = Vec::new();
    let reader = tokio_util::io::StreamReader::new(body_stream(response));
    reader.take(limit as u64).read_to_end(&mut body).await?;
    Ok(body)
}

fn redirect_target(response: &Response) -> Option<Url> {
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
    response.url().join(location?.to_str().ok()?).ok()
}

/// Whether `to` has the origin of `from`, or is its upgrade to HTTPS on the default ports.
fn is_same_server(from: &Url, to: &Url) -> bool {
    let is_upgrade = to.scheme() == "https" && from.port().is_none() && to.port().is_none();
    from.origin() == to.origin() || (is_upgrade && from.host() == to.host())
}

#[cfg(test)]
mod tests;
