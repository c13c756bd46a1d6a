//! Client for a remote Git repository and its LFS server.
//!
//! Credentials reach git and ssh only through the environment and private files, are sent only to
//! the upstream's origin, and are removed from errors. Git follows no redirects:
//! [`Upstream::connect`] resolves them first. Dropping a future terminates its processes.

mod credentials;
pub mod lfs;
mod url;

pub use credentials::Credentials;
pub use url::{UpstreamUrl, UrlError};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitCommand, GitOutput};
use trued_model::fleet::ObjectFormat;
use trued_runtime::http::{TrustedRoots, client_builder, describe_error};

use url::Location;

/// Maximum number of redirects for one request.
const MAX_REDIRECTS: usize = 5;
/// Maximum time to connect, or to wait for the next bytes of a response.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for git commands that transfer no objects.
const QUERY_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum size of a ref listing in bytes. Allows about three million refs.
const MAX_LISTING: usize = 256 << 20;
/// Maximum number of characters in an error message from the upstream.
const MAX_MESSAGE: usize = 1000;

/// Receives git's total CPU time every second. The value stops growing if the transfer stalls.
pub type OnProgress<'a> = &'a (dyn Fn(Duration) + Send + Sync);

/// Local resources and limits for an [`Upstream`].
#[derive(Debug, Clone)]
pub struct UpstreamOptions {
    /// Runs git.
    pub git: Git,
    /// Existing directory in which a temporary directory for key files is created.
    pub scratch: PathBuf,
    /// Certificate authorities for HTTPS.
    pub roots: TrustedRoots,
    /// Timeout for one clone or fetch.
    pub timeout: Duration,
    /// Cancels all operations.
    pub cancel: CancellationToken,
}

/// The refs that an upstream advertises.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteRefs {
    /// Object format, or `None` if the upstream advertises nothing.
    pub format: Option<ObjectFormat>,
    /// Full name of the branch that HEAD points to, or `None` if HEAD is detached or unborn.
    pub head: Option<String>,
    /// Object IDs by full ref name, without HEAD and peeled tags. Names need not be UTF-8.
    pub refs: BTreeMap<Vec<u8>, String>,
}

/// A remote repository. Dropping it deletes its key files.
pub struct Upstream {
    /// The URL after redirects.
    url: UpstreamUrl,
    credentials: Credentials,
    options: UpstreamOptions,
    http: reqwest::Client,
    /// Git settings, which may contain secrets.
    settings: Vec<(&'static str, String)>,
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
    /// credentials or redirects to another host.
    pub async fn connect(
        url: &UpstreamUrl,
        credentials: Credentials,
        options: UpstreamOptions,
    ) -> anyhow::Result<Self> {
        let files = tempfile::tempdir_in(&options.scratch).context("cannot store credentials")?;
        // Redirects and LFS downloads may use HTTPS even if the upstream does not.
        let http = client_builder(&Url::parse("https://localhost")?, &options.roots)?
            .user_agent(concat!("git/trued-", env!("CARGO_PKG_VERSION")))
            .connect_timeout(STALL_TIMEOUT)
            .read_timeout(STALL_TIMEOUT)
            .build()?;
        let mut upstream =
            Self { url: url.clone(), credentials, options, http, settings: Vec::new(), files };
        if let Location::Http(url) = &url.location {
            upstream.url = upstream.resolve_redirects(url).await?;
        }
        upstream.settings = upstream.transport_settings()?;
        Ok(upstream)
    }

    /// Lists the upstream's refs and HEAD.
    ///
    /// # Errors
    /// Fails if the upstream is unreachable, or rejects the credentials, or its host key is wrong.
    pub async fn list_refs(&self) -> anyhow::Result<RemoteRefs> {
        let command = self.command(None, &["ls-remote", "--symref", "--", self.url.as_str()]);
        let output = command.run(b"", MAX_LISTING, QUERY_TIMEOUT, &self.options.cancel).await?;
        self.check(&output)?;
        let mut listing = RemoteRefs::default();
        for line in output.stdout.split(|byte| *byte == b'\n') {
            let Some(tab) = line.iter().position(|byte| *byte == b'\t') else { continue };
            let (target, name) = (String::from_utf8_lossy(&line[..tab]), &line[tab + 1..]);
            if let Some(branch) = target.strip_prefix("ref: ") {
                if name == b"HEAD" {
                    listing.head = Some(branch.to_owned());
                }
                continue;
            }
            let is_sha1 = target.len() == 40;
            listing.format = Some(if is_sha1 { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 });
            if name.starts_with(b"refs/") && !name.ends_with(b"^{}") {
                listing.refs.insert(name.to_vec(), target.into_owned());
            }
        }
        Ok(listing)
    }

    /// Creates a bare repository at `repository` with all of the upstream's refs and its HEAD.
    ///
    /// # Errors
    /// See [`Self::list_refs`]. Also fails on timeout or cancellation.
    pub async fn clone_mirror(
        &self,
        repository: &Path,
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<()> {
        let path = std::path::absolute(repository)?.display().to_string();
        let arguments =
            ["clone", "--mirror", "--quiet", "--template=", "--", self.url.as_str(), path.as_str()];
        self.transfer(self.command(None, &arguments), b"", on_progress).await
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
    /// See [`Self::clone_mirror`]. Also fails if a pattern is invalid or the upstream is shallow.
    pub async fn fetch(
        &self,
        repository: &Path,
        format: ObjectFormat,
        patterns: &[String],
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<()> {
        let mut refspecs = Vec::new();
        for pattern in patterns {
            let name = pattern.strip_prefix('^').unwrap_or(pattern);
            let is_valid = name.starts_with("refs/") && !name.contains([':', '\n']);
            ensure!(is_valid, "invalid ref pattern {pattern:?}");
            let is_excluded = name != pattern;
            refspecs.push(if is_excluded {
                format!("^{name}\n")
            } else {
                format!("+{name}:{name}\n")
            });
        }
        if !repository.join("HEAD").exists() {
            let path = std::path::absolute(repository)?.display().to_string();
            let format = format!("--object-format={format}");
            let arguments = ["init", "--bare", "--template=", format.as_str(), path.as_str()];
            self.transfer(self.command(None, &arguments), b"", on_progress).await?;
        }
        if refspecs.is_empty() {
            return Ok(());
        }
        let fetch = "fetch --quiet --prune --no-tags --no-write-fetch-head --stdin --";
        let arguments: Vec<_> = fetch.split(' ').chain([self.url.as_str()]).collect();
        let command = self.command(Some(repository), &arguments);
        self.transfer(command, refspecs.concat().as_bytes(), on_progress).await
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
            git.finish_with_progress(input, 1 << 20, *timeout, cancel, on_progress).await?;
        // Git skips such refs and still succeeds.
        ensure!(!output.stderr.contains("shallow roots"), "the upstream is a shallow repository");
        self.check(&output)
    }

    fn command(&self, repository: Option<&Path>, arguments: &[&str]) -> GitCommand {
        let arguments = arguments.iter().map(OsString::from).collect();
        let command = self.options.git.command(repository, arguments);
        self.settings.iter().fold(command, |command, (key, value)| command.setting(*key, value))
    }

    fn check(&self, output: &GitOutput) -> anyhow::Result<()> {
        // The banner of `ssh` would tell the user to edit our temporary copy of the known hosts.
        let is_wrong_host_key = output.stderr.contains("Host key verification failed");
        ensure!(
            output.ok() || !is_wrong_host_key || self.credentials.inherit_ssh,
            "Host key verification failed: the upstream's key is not in the known hosts file"
        );
        ensure!(output.ok(), "{}", self.redact(&output.error_message()));
        Ok(())
    }

    fn transport_settings(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let Location::Http(url) = &self.url.location else {
            let ssh = self.credentials.ssh_command(self.files.path())?;
            return Ok(vec![
                ("protocol.ssh.allow", "always".to_owned()),
                ("ssh.variant", "ssh".to_owned()),
                // Lets `git ssh` run other remote commands under the same process control.
                ("alias.ssh", format!("!{ssh}")),
                ("core.sshCommand", ssh),
            ]);
        };
        let mut settings = vec![("protocol.http.allow", "always".to_owned())];
        if let Some(basic) = self.credentials.basic() {
            settings.push(("http.extraHeader", format!("Authorization: Basic {basic}")));
        }
        if url.scheme() == "https" {
            let bundle: Vec<_> = self.options.roots.certificates().iter().map(|c| pem(c)).collect();
            let path = credentials::write_private(self.files.path(), "ca.pem", &bundle.concat())?;
            settings.push(("http.sslCAInfo", path));
        }
        Ok(settings)
    }

    /// Returns the repository's URL after redirects. Git cannot restrict redirects to one host.
    async fn resolve_redirects(&self, url: &Url) -> anyhow::Result<UpstreamUrl> {
        let base = url.as_str().trim_end_matches('/');
        let mut url = Url::parse(&format!("{base}/info/refs?service=git-upload-pack"))?;
        for _ in 0..=MAX_REDIRECTS {
            let request = self.http.get(url.clone()).header("Git-Protocol", "version=2");
            let response = self.send(self.authorize(request)).await?;
            if let Some(target) = redirect_target(&response) {
                ensure!(
                    is_same_server(&url, &target),
                    "the upstream redirects to another host or port ({}); if you trust it, use \
                     its URL",
                    self.redact(&target.origin().ascii_serialization())
                );
                url = target;
                continue;
            }
            match response.status() {
                StatusCode::OK => {}
                status @ (StatusCode::UNAUTHORIZED
                | StatusCode::FORBIDDEN
                | StatusCode::NOT_FOUND) => {
                    bail!("the upstream returned {status}; check the URL and the credentials")
                }
                status => bail!("the upstream returned {status}"),
            }
            url.set_query(None);
            let base = url.as_str().strip_suffix("/info/refs");
            let base = base.context("the upstream redirects to a page that is not a repository")?;
            return Ok(base.parse()?);
        }
        bail!("the upstream redirects more than {MAX_REDIRECTS} times")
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
        let secrets = [self.credentials.basic(), self.credentials.token.clone()];
        let secrets = secrets.into_iter().flatten().filter(|secret| !secret.is_empty());
        let message = secrets.fold(message.to_owned(), |text, secret| text.replace(&secret, "***"));
        // `ssh` frames its warnings with `@`.
        let words = message.split(|c: char| c.is_control() || c == ' ');
        let words: Vec<_> = words.filter(|word| word.contains(|c| c != '@')).collect();
        words.join(" ").chars().take(MAX_MESSAGE).collect()
    }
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

/// Encodes a DER certificate as PEM.
fn pem(certificate: &[u8]) -> String {
    let lines: Vec<_> = certificate.chunks(48).map(|line| STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests;
