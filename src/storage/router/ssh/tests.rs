//! Tests the SSH server with russh's client, in front of a Git service that the test controls.

use super::*;
use crate::authorize::ClientCredentials;
use crate::authorize::tokens::tests::new_cache;
use crate::metrics::SshMetrics;
use crate::service::{GitError, GitRequest, GitResponse};
use russh::client::{self, Handle, KeyboardInteractiveAuthResponse as Interactive, Msg};
use russh::keys::agent::AgentIdentity;
use russh::keys::signature::Signer as _;
use russh::keys::ssh_key::Signature;
use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::keys::{HashAlg, PrivateKey, PrivateKeyWithHashAlg, PublicKeyOrCertificate};
use russh::{Channel, ChannelMsg};
use std::net::SocketAddr;
use std::path::Path;
use tokio::sync::{mpsc, oneshot};
use trued_db::Database;
use trued_db::access::ssh_keys::{self, NewSshKey};
use trued_db::scratch::ScratchDatabase;
use trued_model::permissions::Permissions;

const ANN: u8 = 1;
const BOB: u8 = 2;
const STRANGER: u8 = 3;

fn key(seed: u8) -> PrivateKey {
    Ed25519Keypair::from_seed(&[seed; 32]).into()
}

fn fingerprint(seed: u8) -> String {
    key(seed).fingerprint(HashAlg::Sha256).to_string()
}

async fn register(db: &Database, public_key: &str, user: &str) {
    let new = NewSshKey {
        key: &trued_git::ssh_key::parse(public_key).unwrap(),
        user,
        permissions: &Permissions { read: vec!["**".into()], ..Permissions::default() },
        created_by: "test",
        ttl: None,
    };
    ssh_keys::add(db, &new).await.unwrap();
}

struct Client;

impl client::Handler for Client {
    type Error = russh::Error;

    async fn check_server_key(
        &mut self,
        key: &PublicKeyOrCertificate,
    ) -> Result<bool, Self::Error> {
        Ok(key.public_key().fingerprint(HashAlg::Sha256).to_string() == fingerprint(0))
    }
}

/// A request to the service, and the sender of the error with which it ends.
type Call = (GitRequest, oneshot::Sender<GitError>);

struct Fixture {
    address: SocketAddr,
    calls: mpsc::UnboundedReceiver<Call>,
    shutdown: Shutdown,
    scratch: ScratchDatabase,
}

impl Fixture {
    /// Starts a server that knows the keys [`ANN`] and [`BOB`].
    async fn start(allows_anonymous: bool) -> Self {
        Self::start_with(RouterSettings {
            anonymous_reads: allows_anonymous,
            ..crate::tests::settings()
        })
        .await
    }

    async fn start_with(settings: RouterSettings) -> Self {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        for (seed, user) in [(ANN, "ann"), (BOB, "bob")] {
            register(scratch.database(), &key(seed).public_key().to_openssh().unwrap(), user).await;
        }
        let (sender, calls) = mpsc::unbounded_channel();
        let service = GitService::new(tower::service_fn(move |request: GitRequest| {
            let (reply, error) = oneshot::channel();
            assert!(sender.send((request, reply)).is_ok());
            async move { Err::<GitResponse, _>(error.await.unwrap_or(GitError::NotFound)) }
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = Shutdown::new();
        let authorizer = Authorizer::new(None, None).with_tokens(new_cache(scratch.database()));
        let frontend = SshFrontend {
            settings: Arc::new(settings),
            max_inflated_size: ByteSize::ZERO,
            service,
            authorizer: Arc::new(authorizer),
            metrics: SshMetrics::default(),
            rejections: Arc::default(),
        };
        let key_source = Some(scratch.database().clone());
        let ssh = SshListener { listener, host_keys: HostKeys::from_seed(&[0; 32]), key_source };
        shutdown.spawn_once(serve(ssh, frontend, shutdown.clone()));
        Self { address, calls, shutdown, scratch }
    }

    async fn connect(&self) -> Handle<Client> {
        client::connect(Arc::default(), self.address, Client).await.unwrap()
    }

    async fn log_in(&self, seed: u8) -> Handle<Client> {
        let mut client = self.connect().await;
        assert!(try_key(&mut client, seed).await);
        client
    }

    /// Starts a fetch and waits for its first request.
    async fn fetch(&mut self, client: &Handle<Client>) -> (Channel<Msg>, Call) {
        let channel = client.channel_open_session().await.unwrap();
        for (name, value) in [("GIT_PROTOCOL", "a:version=2"), ("TRUED_ROUTE", "r"), ("X", "y")] {
            channel.set_env(false, name, value).await.unwrap();
        }
        channel.exec(true, "git-upload-pack '/team/it.git'").await.unwrap();
        (channel, self.calls.recv().await.unwrap())
    }

    /// Returns the fingerprint with which the client's requests reach the service.
    async fn identity(&mut self, client: &Handle<Client>) -> Option<String> {
        let (_channel, (request, _)) = self.fetch(client).await;
        let ClientCredentials::Ssh(identity) = request.credentials? else { panic!("not SSH") };
        Some(identity.fingerprint().to_owned())
    }
}

async fn try_key(client: &mut Handle<Client>, seed: u8) -> bool {
    let key = PrivateKeyWithHashAlg::new(Arc::new(key(seed)), None);
    client.authenticate_publickey("git", key).await.unwrap().success()
}

async fn fall_back(client: &mut Handle<Client>) -> Interactive {
    client.authenticate_keyboard_interactive_start("git", None::<String>).await.unwrap()
}

/// Reads a channel until it closes. Returns the exit status and the standard error.
async fn finish(mut channel: Channel<Msg>) -> (Option<u32>, String) {
    let mut status = None;
    let mut stderr = String::new();
    while let Some(message) = channel.wait().await {
        match message {
            ChannelMsg::ExtendedData { data, .. } => {
                stderr.push_str(str::from_utf8(&data).unwrap());
            }
            ChannelMsg::ExitStatus { exit_status } => status = Some(exit_status),
            ChannelMsg::Close => break,
            _ => {}
        }
    }
    (status, stderr)
}

/// Continues an accepted offer with a request that names one key and is signed by another.
struct KeySwitcher {
    named: u8,
    signing: u8,
}

impl russh::Signer for KeySwitcher {
    type Error = russh::AgentAuthError;

    async fn auth_sign(
        &mut self,
        _key: &AgentIdentity,
        _hash: Option<HashAlg>,
        mut request: Vec<u8>,
    ) -> Result<Vec<u8>, Self::Error> {
        let string =
            |bytes: &[u8]| [&u32::try_from(bytes.len()).unwrap().to_be_bytes()[..], bytes].concat();
        // The request ends with the public key.
        let named = key(self.named).public_key().to_bytes().unwrap();
        request.truncate(request.len() - named.len());
        request.extend(named);
        let signature: Signature = key(self.signing).try_sign(&request).unwrap();
        request.extend(string(&[string(b"ssh-ed25519"), string(signature.as_bytes())].concat()));
        Ok(request)
    }
}

#[tokio::test]
async fn identity_comes_from_the_signature_and_not_the_offer() {
    let mut fixture = Fixture::start(true).await;
    for (named, signing, expected) in
        [(BOB, BOB, Some(BOB)), (ANN, BOB, None), (STRANGER, STRANGER, None)]
    {
        let mut client = fixture.connect().await;
        let mut signer = KeySwitcher { named, signing };
        let offer = key(ANN).public_key().clone();
        let result = client.authenticate_publickey_with("git", offer, None, &mut signer).await;
        assert_eq!(result.unwrap().success(), expected.is_some());
        if expected.is_none() {
            assert!(matches!(fall_back(&mut client).await, Interactive::Success));
        }
        assert_eq!(fixture.identity(&client).await, expected.map(fingerprint));
    }
}

#[tokio::test]
async fn unknown_key_is_explained_and_later_keys_are_tried() {
    let mut fixture = Fixture::start(false).await;
    let mut client = fixture.connect().await;
    assert!(!client.authenticate_none("anonymous").await.unwrap().success());
    assert!(!try_key(&mut client, STRANGER).await);
    let Interactive::InfoRequest { instructions, prompts, .. } = fall_back(&mut client).await
    else {
        panic!("no explanation");
    };
    assert!(prompts.is_empty() && instructions.contains(&fingerprint(STRANGER)), "{instructions}");
    let last = client.authenticate_keyboard_interactive_respond(Vec::new()).await.unwrap();
    assert!(matches!(last, Interactive::Failure { .. }));
    assert!(try_key(&mut client, ANN).await);
    assert_eq!(fixture.identity(&client).await, Some(fingerprint(ANN)));
}

/// Logs in with OpenSSH's client and a key of its own, and returns its standard error.
async fn openssh(fixture: &Fixture, key: &Path, option: &str) -> String {
    let output = tokio::process::Command::new("ssh")
        .args(["-T", "-F/dev/null", "-oIdentitiesOnly=yes", "-oIdentityAgent=none"])
        .args(["-oUserKnownHostsFile=/dev/null", "-oStrictHostKeyChecking=no"])
        // The log's limits are per process, so use an address that no other test has.
        .args(["-b127.0.0.88", &format!("-o{option}"), &format!("-p{}", fixture.address.port())])
        .arg("-i")
        .arg(key)
        .arg("git@127.0.0.1")
        .stdin(std::process::Stdio::null())
        .output();
    String::from_utf8_lossy(&output.await.unwrap().stderr).into_owned()
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn offers_nist_algorithms_refuses_sha1_and_logs_failed_logins() {
    const LOGGED_IN: &str = "Git access only";
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("id_rsa");
    let mut keygen = std::process::Command::new("ssh-keygen");
    if keygen.args(["-q", "-trsa", "-b2048", "-N", "", "-f"]).arg(&key).status().is_err() {
        return trued_testkit::skip("OpenSSH's client is not installed");
    }
    let log = directory.path().join("log");
    let _logging = trued_testkit::log_to_file(&log);
    let fixture = Fixture::start(false).await;
    let public_key = std::fs::read_to_string(key.with_extension("pub")).unwrap();
    register(fixture.scratch.database(), public_key.trim(), "carol").await;

    for option in [
        "KexAlgorithms=ecdh-sha2-nistp256",
        "KexAlgorithms=ecdh-sha2-nistp384",
        "KexAlgorithms=ecdh-sha2-nistp521",
        "HostKeyAlgorithms=ecdsa-sha2-nistp256",
        "PubkeyAcceptedAlgorithms=rsa-sha2-256",
    ] {
        let stderr = openssh(&fixture, &key, option).await;
        assert!(stderr.contains(LOGGED_IN), "{option}: {stderr}");
    }
    let stderr = openssh(&fixture, &key, "PubkeyAcceptedAlgorithms=ssh-rsa").await;
    assert!(stderr.contains("Permission denied"), "{stderr}");

    // OpenSSH obeys the server's list of algorithms, but a client need not.
    let mut client = fixture.connect().await;
    let private_key = Arc::new(russh::keys::load_secret_key(&key, None).unwrap());
    let sha1 = PrivateKeyWithHashAlg::new(private_key, None);
    assert!(!client.authenticate_publickey("git", sha1).await.unwrap().success());
    drop(client);

    assert!(fixture.shutdown.finish(Duration::from_secs(30)).await);
    let log = std::fs::read_to_string(log).unwrap();
    assert_eq!(log.matches("SSH login failed client=127.0.0.88").count(), 1, "{log}");
    assert!(log.contains("SSH key rejected client=127.0.0.1 fingerprint=SHA256:"), "{log}");
}

#[tokio::test]
async fn only_the_anonymous_user_skips_keys() {
    let mut fixture = Fixture::start(true).await;
    assert!(!fixture.connect().await.authenticate_none("git").await.unwrap().success());
    let mut client = fixture.connect().await;
    assert!(client.authenticate_none("anonymous").await.unwrap().success());
    assert_eq!(fixture.identity(&client).await, None);
}

#[tokio::test]
async fn refuses_everything_but_git() {
    let fixture = Fixture::start(false).await;
    let client = fixture.log_in(ANN).await;
    for expected in ["no shell", "no subsystem", "unsupported command"] {
        let mut channel = client.channel_open_session().await.unwrap();
        channel.request_pty(true, "xterm", 80, 24, 0, 0, &[]).await.unwrap();
        assert!(matches!(channel.wait().await, Some(ChannelMsg::Failure)));
        channel.request_x11(true, false, "protocol", "cookie", 0).await.unwrap();
        assert!(matches!(channel.wait().await, Some(ChannelMsg::Failure)));
        channel.agent_forward(true).await.unwrap();
        assert!(matches!(channel.wait().await, Some(ChannelMsg::Failure)));
        match expected {
            "no shell" => channel.request_shell(true).await.unwrap(),
            "no subsystem" => channel.request_subsystem(true, "sftp").await.unwrap(),
            _ => channel.exec(true, "id").await.unwrap(),
        }
        let (status, stderr) = finish(channel).await;
        assert!(status == Some(1) && stderr.contains(expected), "{status:?} {stderr}");
    }
    assert!(client.channel_open_direct_tcpip("localhost", 22, "localhost", 1).await.is_err());
    assert!(client.channel_open_direct_streamlocal("/socket").await.is_err());
    assert!(client.tcpip_forward("localhost", 0).await.is_err());
    assert!(fixture.calls.is_empty());
}

#[tokio::test]
async fn closing_the_channel_or_connection_cancels_the_request() {
    let mut fixture = Fixture::start(false).await;
    let client = fixture.log_in(ANN).await;
    let (channel, (request, mut reply)) = fixture.fetch(&client).await;
    assert_eq!(request.name, "team/it.git");
    assert_eq!(request.protocol, Some("version=2"));
    assert_eq!(request.route_override.as_deref(), Some("r"));
    channel.close().await.unwrap();
    reply.closed().await;
    let (_channel, (_, mut reply)) = fixture.fetch(&client).await;
    client.disconnect(russh::Disconnect::ByApplication, "", "").await.unwrap();
    reply.closed().await;
}

#[tokio::test]
async fn connections_and_queued_requests_are_charged() {
    let memory = trued_runtime::memory::MemoryBudget::new(8 << 20);
    let mut fixture =
        Fixture::start_with(RouterSettings { memory, ..crate::tests::settings() }).await;
    let ann = fixture.log_in(ANN).await;
    let (channel, (request, mut reply)) = fixture.fetch(&ann).await;
    let user = trued_model::client::Client::new("ann", request.address);
    request.connection.assign(&user).unwrap();

    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(tokio::net::TcpStream::connect(fixture.address).await.unwrap());
    }
    let mut rest = Vec::new();
    let closed = tokio::io::AsyncReadExt::read_to_end(&mut silent[0], &mut rest);
    let _ = tokio::time::timeout(Duration::from_secs(30), closed).await.expect("still open");
    let bob = fixture.log_in(BOB).await;
    assert_eq!(fixture.identity(&bob).await, Some(fingerprint(BOB)));
    assert!(!reply.is_closed());

    let flood = async {
        while channel.set_env(false, "X", "y".repeat(30_000)).await.is_ok() {}
        reply.closed().await;
    };
    tokio::time::timeout(Duration::from_secs(30), flood).await.expect("still connected");
}

#[tokio::test]
async fn shutdown_lets_running_commands_finish() {
    let mut fixture = Fixture::start(false).await;
    let client = fixture.log_in(ANN).await;
    let (running, (_, reply)) = fixture.fetch(&client).await;
    fixture.shutdown.begin();
    let late = client.channel_open_session().await.unwrap();
    late.exec(true, "git-upload-pack 'a'").await.unwrap();
    assert!(finish(late).await.1.contains("shutting down"));
    reply.send(GitError::Forbidden("the last words".into())).unwrap();
    let (status, stderr) = finish(running).await;
    assert!(status == Some(128) && stderr.contains("the last words"), "{status:?} {stderr}");
    client.disconnect(russh::Disconnect::ByApplication, "", "").await.unwrap();
    assert!(fixture.shutdown.finish(Duration::from_secs(30)).await);
}

#[tokio::test]
async fn recovered_host_key_is_served_without_a_restart() {
    let fixture = Fixture::start(false).await;
    secrets::ensure(fixture.scratch.database(), Secret::SshHostKey, [9; 32]).await.unwrap();
    trued_testkit::wait_until_async("the key changes", trued_testkit::secs(30), async || {
        let connected = client::connect(Arc::default(), fixture.address, Client).await;
        matches!(connected, Err(russh::Error::UnknownKey))
    })
    .await;
}
