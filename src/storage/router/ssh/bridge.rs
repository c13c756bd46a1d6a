//! Splits one stateful Git session, as SSH carries it, into requests to the Git service.
//!
//! Every request is authorized and routed separately, so a session survives the loss of a replica
//! between requests and holds no concurrency permit while it waits for the client's next one.
//! Clients need not close their side of the session: the bridge finds the end of each request.

mod input;
mod negotiation;
mod push;
mod scanner;

use std::net::IpAddr;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tower::ServiceExt as _;
use trued_git::pktline::{self, Packet, PktLineReader};
use trued_model::ByteSize;
use trued_model::wire::read::ReadService;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::{Account, MemoryError};
use trued_runtime::telemetry::with_causes;

use crate::authorize::{Access, ClientCredentials};
use crate::service::{GitCall, GitError, GitRequest, GitResponse, GitService, LfsCall, LfsRequest};
use input::Input;

/// The exit status of a failed session. Git uses it for fatal errors.
pub(super) const FAILURE_STATUS: u32 = 128;
/// Maximum number of protocol 2 commands, or of forwarded negotiation rounds, in one session.
const MAX_ROUNDS: usize = 256;
/// Maximum number of renames that a session follows. Git follows as many redirects over HTTP.
const MAX_REDIRECTS: usize = 20;
/// Maximum bytes of client input that a session keeps in memory.
const MAX_STATE_BYTES: usize = 8 << 20;
/// Bytes written to the client at a time. The send timeout applies to each write.
const WRITE_SIZE: usize = 32 * 1024;
/// Time limit for writing a message to standard error.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The Git program that the client requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    /// `git-upload-pack`
    UploadPack,
    /// `git-receive-pack`
    ReceivePack,
    /// `git-upload-archive`
    UploadArchive,
    /// `git-lfs-authenticate`, for downloads or uploads.
    LfsAuthenticate(Access),
}

/// The parameters of a session. Those that identify the client are copied to each [`GitRequest`].
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) program: Program,
    pub(crate) name: String,
    pub(crate) credentials: Option<ClientCredentials>,
    pub(crate) address: IpAddr,
    /// The connection's account, to which the state of the session is charged.
    pub(crate) memory: Account,
    pub(crate) protocol: Option<&'static str>,
    pub(crate) route_override: Option<String>,
    /// The value of `router.url`.
    pub(crate) base_url: String,
    /// How long the client may accept no output.
    pub(crate) send_timeout: Duration,
    /// Maximum uncompressed size of a pushed pack; zero means no limit.
    pub(crate) max_inflated_size: ByteSize,
}

/// Why a session failed. The `Display` form is meant for the Git user.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Service(#[from] GitError),
    #[error(transparent)]
    Memory(#[from] MemoryError),
    #[error("access denied: the SSH key or certificate is unknown, expired or revoked")]
    Unauthenticated,
    #[error("access denied: the client is anonymous; connect as `git@` with a registered SSH key")]
    Anonymous,
    /// The client has received the reason in Git's protocol.
    #[error("git failed")]
    Reported,
    #[error("{0}")]
    InvalidRequest(String),
    #[error("the client disconnected in the middle of a request")]
    Disconnected,
    #[error("the client stopped accepting data")]
    OutputBlocked,
    #[error("the response from the fileserver is incomplete; try again")]
    Incomplete,
    #[error("the repository changed during a shallow fetch; try again")]
    ShallowListChanged,
}

/// Serves a session and returns its exit status, which is 0 only if every response was complete.
/// The caller closes the outputs. Dropping the future cancels the running request.
pub(crate) async fn run(
    service: GitService,
    session: Session,
    input: impl AsyncRead + Send + Unpin + 'static,
    mut output: impl AsyncWrite + Send + Unpin,
    mut stderr: impl AsyncWrite + Send + Unpin,
) -> u32 {
    let mut bridge = Bridge { service, session, output: &mut output, stderr: &mut stderr };
    let Err(error) = bridge.serve(Input::new(input)).await else { return 0 };
    tracing::debug!(
        error = with_causes(&error),
        repository.name = %bridge.session.name,
        "SSH session failed"
    );
    if !matches!(error, SessionError::Reported) {
        bridge.print(&format!("fatal: {error}\n")).await;
    }
    FAILURE_STATUS
}

/// A running session.
struct Bridge<'a> {
    service: GitService,
    session: Session,
    output: &'a mut (dyn AsyncWrite + Send + Unpin + 'a),
    stderr: &'a mut (dyn AsyncWrite + Send + Unpin + 'a),
}

impl Bridge<'_> {
    async fn serve(&mut self, mut input: Input) -> Result<(), SessionError> {
        match self.session.program {
            Program::LfsAuthenticate(access) => {
                let base_url = self.session.base_url.clone();
                let call = LfsCall::Authenticate(access);
                let request = LfsRequest { token: None, base_url, call };
                let response = self.call(GitCall::Lfs(request)).await?;
                self.relay(response).await
            }
            Program::UploadArchive => {
                self.forward_request(ReadService::UploadArchive, input).await.map(drop)
            }
            Program::UploadPack if self.session.protocol == Some("version=2") => {
                let advertisement = self.advertisement().await?;
                self.relay(advertisement).await?;
                self.serve_commands(input).await
            }
            program @ (Program::UploadPack | Program::ReceivePack) => {
                self.advertise_refs().await?;
                if input.is_finished().await? {
                    Ok(())
                } else if program == Program::ReceivePack {
                    push::serve(self, input).await
                } else {
                    negotiation::serve(self, input).await
                }
            }
        }
    }

    /// Serves the commands of protocol 2, each of which is already stateless.
    async fn serve_commands(&mut self, mut input: Input) -> Result<(), SessionError> {
        for _ in 0..MAX_ROUNDS {
            if input.is_finished().await? {
                return Ok(());
            }
            input = self.forward_request(ReadService::UploadPack, input).await?;
        }
        let reason = format!("a session must have fewer than {MAX_ROUNDS} commands");
        Err(SessionError::InvalidRequest(reason))
    }

    /// Forwards the input up to its next flush packet and relays the response. Returns the rest.
    async fn forward_request(
        &mut self,
        service: ReadService,
        input: Input,
    ) -> Result<Input, SessionError> {
        let (body, mut rest) = input.split_request().await?;
        let response = self.read(service, body).await?;
        self.relay(response).await?;
        // The input is returned only if the service has read the whole request.
        rest.try_recv().map_err(|_| SessionError::Incomplete)
    }

    /// Requests the advertisement, following renames.
    async fn advertisement(&mut self) -> Result<GitResponse, SessionError> {
        let is_push = self.session.program == Program::ReceivePack;
        let call = move || if is_push { GitCall::AdvertisePush } else { GitCall::AdvertiseFetch };
        for _ in 0..MAX_REDIRECTS {
            let name = match self.call(call()).await {
                Err(SessionError::Service(GitError::Renamed(name))) => name,
                result => return result,
            };
            let warning =
                format!("warning: repository was renamed to {name}; update the remote URL\n");
            self.print(&warning).await;
            self.session.name = name;
        }
        self.call(call()).await
    }

    /// Relays the advertisement of protocol 0 or 1 without its HTTP preamble, and without the
    /// `no-done` capability, which exists only in the stateless protocol.
    async fn advertise_refs(&mut self) -> Result<(), SessionError> {
        let GitResponse { body, failed, .. } = self.advertisement().await?;
        let mut packets = PktLineReader::new(body);
        let mut head = BytesMut::new();
        loop {
            match next_packet(&mut packets).await? {
                Packet::Data(line) if line.starts_with(b"# service=") => {
                    // A flush packet ends the preamble.
                    next_packet(&mut packets).await?;
                }
                Packet::Data(line) if line.starts_with(b"version ") => {
                    pktline::encode(&mut head, &line);
                }
                Packet::Data(line) => {
                    // Ref names contain no spaces, and `agent` is always the last capability.
                    let words: Vec<&[u8]> = line
                        .split(|byte| *byte == b' ')
                        .filter(|word| *word != b"no-done")
                        .collect();
                    pktline::encode(&mut head, &words.join(&b' '));
                    break;
                }
                Packet::Flush => {
                    pktline::flush(&mut head);
                    break;
                }
            }
        }
        self.send(&head).await?;
        self.relay(GitResponse {
            body: packets.rest(),
            length: None,
            failed,
            head: None,
            warning: None,
        })
        .await
    }

    async fn read(
        &mut self,
        service: ReadService,
        body: ByteStream,
    ) -> Result<GitResponse, SessionError> {
        self.call(GitCall::Read { service, body, gzip: false }).await
    }

    async fn call(&mut self, call: GitCall) -> Result<GitResponse, SessionError> {
        let is_first = matches!(call, GitCall::AdvertiseFetch);
        let request = GitRequest {
            name: self.session.name.clone(),
            credentials: self.session.credentials.clone(),
            address: self.session.address,
            connection: self.session.memory.clone(),
            protocol: self.session.protocol,
            route_override: self.session.route_override.clone(),
            call,
        };
        let is_anonymous = request.credentials.is_none();
        let response =
            self.service.clone().oneshot(request).await.map_err(|error| match error {
                GitError::Unauthenticated if is_anonymous => SessionError::Anonymous,
                GitError::Unauthenticated => SessionError::Unauthenticated,
                error => SessionError::Service(error),
            })?;
        if let Some(warning) = response.warning.as_ref().filter(|_| is_first) {
            self.print(&format!("warning: {warning}\n")).await;
        }
        Ok(response)
    }

    /// Copies a response to the client, and then fails the session if it contained git's error.
    async fn relay(&mut self, response: GitResponse) -> Result<(), SessionError> {
        let GitResponse { mut body, failed, .. } = response;
        while let Some(block) = body.next().await {
            let block = block.map_err(|error| match error.kind() {
                std::io::ErrorKind::InvalidInput => SessionError::InvalidRequest(error.to_string()),
                _ => SessionError::Incomplete,
            })?;
            self.send(&block).await?;
        }
        if failed { Err(SessionError::Reported) } else { Ok(()) }
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        for piece in bytes.chunks(WRITE_SIZE) {
            write(self.output, piece, self.session.send_timeout).await?;
        }
        Ok(())
    }

    /// Writes to standard error, if the client still accepts data.
    async fn print(&mut self, message: &str) {
        let _ = write(self.stderr, message.as_bytes(), MESSAGE_TIMEOUT).await;
    }
}

async fn write(
    writer: &mut (dyn AsyncWrite + Send + Unpin + '_),
    bytes: &[u8],
    timeout: Duration,
) -> Result<(), SessionError> {
    let written = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    match tokio::time::timeout(timeout, written).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(SessionError::OutputBlocked),
    }
}

/// Returns the next packet of a response that must have one.
async fn next_packet(response: &mut PktLineReader) -> Result<Packet, SessionError> {
    response
        .packet()
        .await
        .inspect_err(|error| tracing::debug!(%error, "cannot read a packet of the response"))
        .ok()
        .flatten()
        .ok_or(SessionError::Incomplete)
}

#[cfg(test)]
mod tests;
