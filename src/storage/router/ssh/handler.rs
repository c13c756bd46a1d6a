//! Answers a client's SSH requests: authentication, channels and forwarding.
//!
//! A client tries its keys one at a time, and SSH cannot attach a reason to a rejection. After its
//! last key, OpenSSH falls back to the `keyboard-interactive` method. The router uses that step,
//! without any prompt, to accept the client anonymously or to explain the rejections.

use super::channel::{self, Login};
use super::connection::Connection;
use crate::authorize::{Access, ClientCredentials, SshAuthError};
use russh::keys::{Algorithm, Certificate, HashAlg, PublicKey};
use russh::server::{
    Auth, ChannelOpenHandle, Handler, Msg, PublicKeyOffer, Response, Session, VerifiedPublicKey,
};
use russh::{Channel, ChannelId, ChannelOpenFailure, Error, MethodKind, MethodSet, Pty, Sig};
use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::task::AbortOnDropHandle;
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::request_counts::RequestOutcome;
use trued_runtime::memory::{MemoryError, Reservation};
use trued_runtime::telemetry::LogLimit;

/// Bytes that a client may send ahead during a large push. OpenSSH uses the same window.
const UPLOAD_WINDOW: u32 = 2 * 1024 * 1024;
/// Memory of a channel in bytes: its task, and as much input as an ordinary fetch has.
const CHANNEL_MEMORY: usize = 96 * 1024;
/// No more reasons are listed beyond this length, because OpenSSH truncates a message at 1 KiB.
const MAX_REJECTION_BYTES: usize = 600;

/// The protocol state of one connection. Dropping it cancels the connection's commands.
pub(super) struct ClientHandler {
    connection: Arc<Connection>,
    login: Login,
    /// Distinguishes a failed login from a port scan or a load balancer's health check.
    has_tried_login: bool,
    /// An offer makes the router reload its trust files.
    has_offered_key: bool,
    /// Whether a key could not be checked, which is the router's failure.
    was_unverifiable: bool,
    channels: HashMap<ChannelId, OpenChannel>,
    /// Covers an [`UPLOAD_WINDOW`] for every channel, because russh has one window size for all.
    /// `None` while the connection has the initial window.
    upload_windows: Option<Reservation>,
}

struct OpenChannel {
    task: AbortOnDropHandle<()>,
    memory: Reservation,
}

impl ClientHandler {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        Self {
            connection,
            login: Login::default(),
            has_tried_login: false,
            has_offered_key: false,
            was_unverifiable: false,
            channels: HashMap::new(),
            upload_windows: None,
        }
    }

    fn reserve_channel(&mut self) -> Result<Reservation, MemoryError> {
        if let Some(windows) = &mut self.upload_windows {
            windows.grow_to((self.channels.len() + 1) * UPLOAD_WINDOW as usize)?;
        }
        self.connection.memory.reserve(CHANNEL_MEMORY)
    }

    /// Charges the text of a request to its channel. russh queues it outside the window, and it
    /// stays there while the channel is blocked. A refusal closes the connection.
    fn reserve_request(&mut self, id: ChannelId, bytes: usize) -> Result<(), Error> {
        let Some(channel) = self.channels.get_mut(&id) else { return Ok(()) };
        channel.memory.grow(bytes).map_err(|error| std::io::Error::other(error).into())
    }

    fn allows_anonymous(&self) -> bool {
        self.connection.server.settings.anonymous_access().is_some()
    }

    /// Sets the client's identity. The client must have proved that it has the private key.
    fn accept(&mut self, method: &'static str, credentials: Option<ClientCredentials>) -> Auth {
        self.login.credentials = credentials;
        self.connection.server.metrics.count_login(method);
        self.connection.authenticated.cancel();
        Auth::Accept
    }

    fn reject(&mut self, key: &PublicKey, error: &SshAuthError) -> Auth {
        static REJECTIONS: LogLimit = LogLimit::new();
        let fingerprint = key.fingerprint(HashAlg::Sha256);
        let client = self.connection.address;
        // An SSH agent offers every key that it has, so only a failed login is a warning.
        if let Some(suppressed) = REJECTIONS.allow(client) {
            tracing::info!(%client, %fingerprint, %error, suppressed, "SSH key rejected");
        }
        self.was_unverifiable |= matches!(error, SshAuthError::Unavailable);
        if self.login.rejections.len() < MAX_REJECTION_BYTES {
            // Writing to a `String` cannot fail. An unknown key's error includes the fingerprint.
            let _ = match error {
                SshAuthError::UnknownKey(_) => writeln!(self.login.rejections, "trued: {error}"),
                _ => writeln!(self.login.rejections, "trued: {fingerprint}: {error}"),
            };
        }
        Auth::reject()
    }
}

impl Drop for ClientHandler {
    fn drop(&mut self) {
        static FAILURES: LogLimit = LogLimit::new();
        let client = self.connection.address;
        let server = &self.connection.server;
        let has_failed = self.has_tried_login && !self.connection.authenticated.is_cancelled();
        let cause = if self.was_unverifiable && self.login.credentials.is_none() {
            Some(SshAuthError::Unavailable.to_string())
        } else {
            server.authorizer.ssh_trust_failure().filter(|_| has_failed && self.has_offered_key)
        };
        if let Some(cause) = cause {
            server.rejections.count(Access::Read, RequestOutcome::Unavailable, &cause);
        }
        if has_failed && let Some(suppressed) = FAILURES.allow(client) {
            let rejections = self.login.rejections.trim_end();
            tracing::warn!(%client, rejections, suppressed, "SSH login failed");
        }
    }
}

async fn refuse_forwarding(reply: ChannelOpenHandle) -> Result<(), Error> {
    let code = ChannelOpenFailure::AdministrativelyProhibited.code();
    let reason = "this server provides Git access only, and no forwarding".to_owned();
    reply.reject(ChannelOpenFailure::Other { code, reason }).await;
    Ok(())
}

// By default, russh refuses passwords, remote and agent forwarding, and all other channel types.
impl Handler for ClientHandler {
    type Error = Error;

    /// Every client starts with this method, so accepting it for any user would hide all keys.
    async fn auth_none(&mut self, user: &str) -> Result<Auth, Error> {
        self.has_tried_login = true;
        if user == ANONYMOUS_USER && self.allows_anonymous() {
            return Ok(self.accept("anonymous", None));
        }
        Ok(Auth::reject())
    }

    /// Spares the user a passphrase prompt for a useless key. An offer proves nothing, so the
    /// credentials are discarded.
    async fn auth_publickey_offered(
        &mut self,
        _user: &str,
        offer: PublicKeyOffer<'_>,
    ) -> Result<Auth, Error> {
        self.has_tried_login = true;
        // russh accepts a signature only with the algorithm of an accepted offer, so this check
        // covers keys and certificates alike.
        if matches!(offer.algorithm, Algorithm::Rsa { hash: None }) {
            return Ok(self.reject(offer.public_key, &SshAuthError::Weak));
        }
        self.has_offered_key = true;
        let Connection { server, address, .. } = &*self.connection;
        // russh passes only the key of a certificate, so any offer might be a valid certificate.
        if server.authorizer.accepts_ssh_certificates().await {
            return Ok(Auth::Accept);
        }
        let result = server.authorizer.authenticate_ssh_key(offer.public_key, *address).await;
        Ok(match result {
            Ok(_) => Auth::Accept,
            Err(error) => self.reject(offer.public_key, &error),
        })
    }

    async fn auth_publickey(
        &mut self,
        _user: &str,
        key: VerifiedPublicKey<'_>,
    ) -> Result<Auth, Error> {
        let Connection { server, address, .. } = &*self.connection;
        let result = server.authorizer.authenticate_ssh_key(key.public_key, *address).await;
        Ok(match result {
            Ok(credentials) => self.accept("key", Some(credentials)),
            Err(error) => self.reject(key.public_key, &error),
        })
    }

    async fn auth_openssh_certificate(
        &mut self,
        _user: &str,
        certificate: &Certificate,
    ) -> Result<Auth, Error> {
        let Connection { server, address, .. } = &*self.connection;
        let result = server.authorizer.authenticate_ssh_certificate(certificate, *address).await;
        Ok(match result {
            Ok(credentials) => self.accept("certificate", Some(credentials)),
            Err(error) => self.reject(&certificate.public_key().clone().into(), &error),
        })
    }

    async fn auth_keyboard_interactive<'a>(
        &'a mut self,
        _user: &str,
        _submethods: &str,
        response: Option<Response<'a>>,
    ) -> Result<Auth, Error> {
        if self.allows_anonymous() {
            return Ok(self.accept("anonymous", None));
        }
        if response.is_some() {
            // Withdraw this method, or the client would print the explanation three times.
            let methods = MethodSet::from(&[MethodKind::PublicKey][..]);
            return Ok(Auth::Reject {
                proceed_with_methods: Some(methods),
                partial_success: false,
            });
        }
        let instructions = self.login.explain_rejections().into();
        Ok(Auth::Partial { name: "".into(), instructions, prompts: Vec::new().into() })
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _session: &mut Session,
    ) -> Result<(), Error> {
        // russh does not report the end of a channel that the router closed first.
        self.channels.retain(|_, channel| !channel.task.is_finished());
        let memory = match self.reserve_channel() {
            Ok(memory) => memory,
            Err(error) => {
                let code = ChannelOpenFailure::ResourceShortage.code();
                reply.reject(ChannelOpenFailure::Other { code, reason: error.to_string() }).await;
                return Ok(());
            }
        };

        reply.accept().await;
        let id = channel.id();
        let serve = channel::serve(Arc::clone(&self.connection), self.login.clone(), channel);
        let task = self.connection.server.tasks.tasks().spawn(Box::pin(serve));
        self.channels.insert(id, OpenChannel { task: AbortOnDropHandle::new(task), memory });
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _session: &mut Session) -> Result<(), Error> {
        self.channels.remove(&id);
        Ok(())
    }

    fn adjust_window(&mut self, _id: ChannelId, current: u32) -> u32 {
        // Without the memory, the push continues with the small window.
        if self.upload_windows.is_none()
            && self.connection.is_uploading.swap(false, Ordering::Relaxed)
        {
            let needed = self.channels.len() * UPLOAD_WINDOW as usize;
            self.upload_windows = self.connection.memory.reserve(needed).ok();
        }
        if self.upload_windows.is_some() { UPLOAD_WINDOW } else { current }
    }

    async fn signal(&mut self, id: ChannelId, signal: Sig, _: &mut Session) -> Result<(), Error> {
        let name_length = if let Sig::Custom(name) = signal { name.len() } else { 0 };
        self.reserve_request(id, name_length)
    }

    /// Clients have no use for this stream, and it would let them inflate russh's buffers.
    async fn extended_data(
        &mut self,
        _id: ChannelId,
        _code: u32,
        _data: &[u8],
        _session: &mut Session,
    ) -> Result<(), Error> {
        Err(Error::Inconsistent)
    }

    // The channel's task handles the next four requests. They succeed even if it refuses them,
    // because a client shows the message on stderr only after a success.

    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reserve_request(id, name.len() + value.len())?;
        session.channel_success(id)
    }

    async fn exec_request(
        &mut self,
        id: ChannelId,
        command: &[u8],
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reserve_request(id, command.len())?;
        session.channel_success(id)
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Result<(), Error> {
        session.channel_success(id)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reserve_request(id, name.len())?;
        session.channel_success(id)
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        terminal: &str,
        _columns: u32,
        _rows: u32,
        _width: u32,
        _height: u32,
        _modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reserve_request(id, terminal.len())?;
        session.channel_failure(id)
    }

    async fn x11_request(
        &mut self,
        id: ChannelId,
        _single_connection: bool,
        protocol: &str,
        cookie: &str,
        _screen: u32,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reserve_request(id, protocol.len() + cookie.len())?;
        session.channel_failure(id)
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        _channel: Channel<Msg>,
        _host: &str,
        _port: u32,
        _origin: &str,
        _origin_port: u32,
        reply: ChannelOpenHandle,
        _session: &mut Session,
    ) -> Result<(), Error> {
        refuse_forwarding(reply).await
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        _channel: Channel<Msg>,
        _path: &str,
        reply: ChannelOpenHandle,
        _session: &mut Session,
    ) -> Result<(), Error> {
        refuse_forwarding(reply).await
    }
}
