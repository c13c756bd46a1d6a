//! The operator's pre-receive hook, which is a program or a URL.
//!
//! The hook runs once for all replicas, after the commands are parsed and before any objects are
//! received. A hook that needs the objects runs once a quorum has staged them, before any ref
//! changes. It is also run for the targets of symbolic refs once the refs have been read, so that
//! an alias cannot bypass a rule.
//!
//! The input is one JSON object. Exit status 0 or a 2xx response accepts the push. A hook that
//! accepts may still reject individual refs with `{"refused": {"refs/heads/x": "reason"}}`, which a
//! program prints as its last line. Any other exit status or a 4xx response rejects the whole push,
//! using the last line of output as the message. The hook fails closed: the push is rejected if the
//! hook is unavailable or its output cannot be parsed, since truncated output might name any ref.
//! Exit status 126 or 127 means that it is unavailable.

use super::Rejections;
use super::hook_health::HookHealth;
use crate::push::PushSettings;
use crate::push::commands::ReceivePackRequest;
use anyhow::Context as _;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::task::TaskTracker;
use trued_model::checksum::RefTarget;
use trued_model::fleet::Repository;
use trued_model::refusal::Refusal;
use trued_model::units::ByteSize;
use trued_model::wire::push::RefCommand;
use trued_rpc::PushedObjects;
use trued_runtime::http::{TrustedRoots, client_builder, describe_error};
use trued_runtime::subprocess::{self, Termination};

/// Maximum size of an HTTP response in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Maximum length of a rejection reason in characters.
const MAX_REASON_CHARS: usize = 1_000;

/// A configured pre-receive hook.
#[derive(Debug, Clone)]
pub struct PreReceiveHook {
    kind: HookKind,
    /// Timeout for one run.
    pub(in crate::push) timeout: Duration,
    /// Whether the hook needs access to the pushed objects.
    pub needs_objects: bool,
    pub health: HookHealth,
}

/// Why a run did not accept a push.
enum HookError {
    /// The hook's message for the client.
    Refused(String),
    /// What went wrong, for the operator.
    Failed(String),
}

/// How the hook is invoked: as a program at an absolute path, or by an HTTP POST.
#[derive(Debug, Clone)]
enum HookKind {
    Program { path: String, max_memory: Option<ByteSize>, reaper: TaskTracker },
    Url(reqwest::Client, reqwest::Url),
}

/// The JSON input of the hook.
#[derive(serde::Serialize)]
struct HookInput<'a> {
    version: u8,
    repository: &'a str,
    repository_id: i64,
    pusher: &'a str,
    atomic: bool,
    options: &'a [String],
    commands: Vec<HookCommand<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    objects: Option<&'a PushedObjects>,
}

/// One ref update in the hook's input. `old` is null for a creation and `new` for a deletion.
#[derive(Debug, serde::Serialize)]
struct HookCommand<'a> {
    name: String,
    old: Option<&'a str>,
    new: Option<&'a str>,
}

/// The optional JSON output of a hook that accepts the push.
#[derive(Debug, Default, serde::Deserialize)]
struct HookOutput {
    /// Some languages serialize an empty map as `null`.
    #[serde(default)]
    refused: Option<BTreeMap<String, String>>,
}

impl PreReceiveHook {
    /// Builds the configured hook, if any. `reaper` tracks the termination of abandoned programs.
    ///
    /// # Errors
    /// Fails unless `push.pre_receive_hook` is the path of a permitted program or an HTTP(S) URL.
    pub fn new(
        settings: &PushSettings,
        roots: &TrustedRoots,
        reaper: TaskTracker,
    ) -> anyhow::Result<Option<Self>> {
        let text = settings.pre_receive_hook.as_str();
        if text.is_empty() {
            return Ok(None);
        }

        let timeout = settings.pre_receive_timeout;
        let kind = if text.starts_with('/') {
            subprocess::check_executable(text)
                .map_err(|reason| anyhow::anyhow!("push.pre_receive_hook: {reason}"))?;
            let max_memory = settings.pre_receive_max_memory.nonzero();
            HookKind::Program { path: text.to_owned(), max_memory, reaper }
        } else {
            let url: Option<reqwest::Url> = text.parse().ok();
            let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.with_context(|| {
                format!(
                    "push.pre_receive_hook: {text:?} is neither an absolute path nor an HTTP(S) URL"
                )
            })?;
            let http = client_builder(&url, roots)?
                .timeout(timeout)
                .build()
                .context("cannot create an HTTP client")?;
            HookKind::Url(http, url)
        };
        let needs_objects = settings.pre_receive_objects;
        Ok(Some(Self { kind, timeout, needs_objects, health: HookHealth::default() }))
    }

    /// Runs the hook. `objects` tells it where to read the pushed objects.
    pub(in crate::push) async fn check(
        &self,
        repository: &Repository,
        pusher: &str,
        request: &ReceivePackRequest,
        objects: Option<&PushedObjects>,
    ) -> Result<Rejections, Refusal> {
        match self.run(repository, pusher, request, objects).await {
            Ok(rejections) => {
                match rejections.values().next() {
                    Some(first) if rejections.len() == request.commands.len() => {
                        self.health.record_refusal(&first.reason);
                    }
                    _ => self.health.record_acceptance(),
                }
                Ok(rejections)
            }
            Err(HookError::Refused(reason)) => {
                self.health.record_refusal(&reason);
                Err(Refusal::forbidden(reason))
            }
            Err(HookError::Failed(reason)) => {
                tracing::warn!(reason, "pre-receive hook failed");
                self.health.record_failure(reason);
                Err(Refusal::unavailable("the pre-receive hook is unavailable: try again"))
            }
        }
    }

    async fn run(
        &self,
        repository: &Repository,
        pusher: &str,
        request: &ReceivePackRequest,
        objects: Option<&PushedObjects>,
    ) -> Result<Rejections, HookError> {
        let input = HookInput {
            version: 1,
            repository: &repository.name,
            repository_id: repository.id.0,
            pusher,
            atomic: request.capabilities.atomic,
            options: &request.options,
            commands: request.commands.iter().map(hook_command).collect(),
            objects,
        };
        let json = match serde_json::to_vec(&input) {
            Ok(json) => [json, b"\n".to_vec()].concat(),
            Err(error) => return hook_unavailable(&error.to_string()),
        };

        match &self.kind {
            HookKind::Program { path, max_memory, reaper } => {
                self.run_program(path, &json, request, *max_memory, reaper).await
            }
            HookKind::Url(http, url) => post_to_hook(http, url, json, request).await,
        }
    }

    async fn run_program(
        &self,
        path: &str,
        input: &[u8],
        request: &ReceivePackRequest,
        max_memory: Option<ByteSize>,
        reaper: &TaskTracker,
    ) -> Result<Rejections, HookError> {
        // The file's owner or mode may have changed since startup.
        let path = match subprocess::check_executable(path) {
            Ok(path) => path,
            Err(error) => return hook_unavailable(&error.to_string()),
        };
        let exit = match subprocess::run(&path, &[], input, self.timeout, max_memory, reaper).await
        {
            Ok(exit) => exit,
            Err(error) => return hook_unavailable(&error.to_string()),
        };

        match exit.termination {
            Termination::Exit(0) => match &exit.line {
                Some(line) => parse_output(line, request),
                None => hook_unavailable("last output line is too long"),
            },
            // A shell exits with these if it cannot run a program.
            Termination::Exit(code @ (126 | 127)) => {
                hook_unavailable(&format!("exited with {code}: {}", exit.message))
            }
            Termination::Exit(code) if exit.message.is_empty() => {
                Err(HookError::Refused(format!("rejected by the pre-receive hook ({code})")))
            }
            Termination::Exit(_) => Err(HookError::Refused(exit.message)),
            Termination::Signal => hook_unavailable("killed by a signal"),
            Termination::TimedOut => {
                hook_unavailable(&format!("timed out after {} s", self.timeout.as_secs()))
            }
            Termination::OutputLimit => hook_unavailable("output is too large"),
        }
    }
}

async fn post_to_hook(
    http: &reqwest::Client,
    url: &reqwest::Url,
    input: Vec<u8>,
    request: &ReceivePackRequest,
) -> Result<Rejections, HookError> {
    let sent =
        http.post(url.clone()).header("content-type", "application/json").body(input).send().await;
    let mut response = match sent {
        Ok(response) => response,
        Err(error) => return hook_unavailable(&describe_error(error)),
    };

    let status = response.status();
    let mut body = Vec::new();
    loop {
        match response.chunk().await {
            Ok(Some(chunk)) if body.len() + chunk.len() <= MAX_RESPONSE_BYTES => {
                body.extend_from_slice(&chunk);
            }
            Ok(Some(_)) => return hook_unavailable("response is too large"),
            Ok(None) => break,
            Err(error) => return hook_unavailable(&describe_error(error)),
        }
    }

    let text = String::from_utf8_lossy(&body);
    if status.is_success() {
        parse_output(&text, request)
    } else if status.is_client_error() {
        let reason = match text.lines().map(str::trim).rfind(|line| !line.is_empty()) {
            Some(last_line) => sanitize_reason(last_line),
            None => format!("rejected by the pre-receive hook ({status})"),
        };
        Err(HookError::Refused(reason))
    } else {
        hook_unavailable(&format!("returned status {status}"))
    }
}

/// Parses the per-ref rejections in the hook's output. Output that does not start with `{` rejects
/// nothing.
fn parse_output(text: &str, request: &ReceivePackRequest) -> Result<Rejections, HookError> {
    let text = text.trim();
    let output =
        if text.starts_with('{') { serde_json::from_str(text) } else { Ok(HookOutput::default()) };
    let refused = match output {
        Ok(output) => output.refused.unwrap_or_default(),
        Err(error) => return hook_unavailable(&format!("cannot parse the hook's output: {error}")),
    };

    // Match on the name sent to the hook, which is a lossy conversion if the real name is not
    // UTF-8.
    let names = request.commands.iter().map(|command| &command.name);
    let rejections = names.filter_map(|name| {
        let reason = refused.get(&name.to_string())?;
        Some((name.clone(), sanitize_reason(reason)))
    });
    Ok(rejections.map(|(name, reason)| (name, Refusal::forbidden(reason))).collect())
}

/// Truncates text to one line without control characters.
fn sanitize_reason(text: &str) -> String {
    text.chars().map(|ch| if ch.is_control() { ' ' } else { ch }).take(MAX_REASON_CHARS).collect()
}

fn hook_unavailable(reason: &str) -> Result<Rejections, HookError> {
    Err(HookError::Failed(reason.to_owned()))
}

fn hook_command(command: &RefCommand) -> HookCommand<'_> {
    fn target_text(target: Option<&RefTarget>) -> Option<&str> {
        target.map(|target| match target {
            RefTarget::Object(text) | RefTarget::Symbolic(text) => text.as_str(),
        })
    }
    HookCommand {
        name: command.name.to_string(),
        old: target_text(command.old.as_ref()),
        new: target_text(command.new.as_ref()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::post;
    use std::os::unix::fs::PermissionsExt as _;
    use trued_model::fleet::ObjectFormat;
    use trued_model::id::RepositoryId;
    use trued_model::request_counts::RequestOutcome;
    use trued_model::wire::push::RefName;

    fn request() -> ReceivePackRequest {
        let new = Some(RefTarget::Object("ab".repeat(20)));
        let commands = ["refs/heads/a", "refs/heads/b"].map(|name| RefCommand {
            name: RefName(name.as_bytes().to_vec()),
            old: None,
            new: new.clone(),
        });
        let options = vec!["reason=x".to_owned()];
        ReceivePackRequest { commands: commands.to_vec(), options, ..ReceivePackRequest::default() }
    }

    fn repository() -> Repository {
        Repository {
            id: RepositoryId(7),
            name: "team/thing".to_owned(),
            object_format: ObjectFormat::Sha1,
            bytes: ByteSize::ZERO,
            replication_factor: 3,
            voter_count: 3,
            version: 1,
            checksum: None,
            push_epoch: 0,
            repair_epoch: 0,
            write_lock_until: None,
            record_version: 1,
            removed_at: None,
        }
    }

    fn build(
        policy: &str,
        roots: &TrustedRoots,
        reaper: TaskTracker,
    ) -> anyhow::Result<Option<PreReceiveHook>> {
        let settings = PushSettings {
            pre_receive_hook: policy.to_owned(),
            pre_receive_max_memory: ByteSize::mib(64),
            ..PushSettings::default()
        };
        PreReceiveHook::new(&settings, roots, reaper)
    }

    async fn run_hook_for(
        request: &ReceivePackRequest,
        policy: &str,
    ) -> Result<Rejections, Refusal> {
        let hook = build(policy, &TrustedRoots::default(), TaskTracker::new()).unwrap().unwrap();
        hook.check(&repository(), "alice", request, None).await
    }

    async fn run_hook(policy: &str) -> Result<Rejections, Refusal> {
        run_hook_for(&request(), policy).await
    }

    fn refused_refs(names: &[(&str, &str)]) -> Rejections {
        let refuse = |(name, reason): &(&str, &str)| {
            (RefName(name.as_bytes().to_vec()), Refusal::forbidden(*reason))
        };
        names.iter().map(refuse).collect()
    }

    /// Writes a hook script into a private directory.
    fn script(dir: &tempfile::TempDir, text: &str) -> String {
        let path = dir.path().join("hook");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn children_of_a_program_cannot_exceed_the_memory_limit() {
        let dir = tempfile::tempdir().unwrap();
        let allocate = |size| format!("dd if=/dev/zero of=/dev/null bs={size} count=1 || exit 1");
        assert_eq!(run_hook(&script(&dir, &allocate("1M"))).await, Ok(refused_refs(&[])));
        let result = run_hook(&script(&dir, &allocate("100M"))).await;
        assert!(
            result.as_ref().is_err_and(
                |why| why.outcome() == RequestOutcome::Refused && why.reason.contains("memory")
            ),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn program_with_a_missing_interpreter_is_unavailable() {
        let dir = tempfile::tempdir().unwrap();
        let path = script(&dir, "");
        std::fs::write(&path, "#!/no/such/interpreter\n").unwrap();
        assert_eq!(run_hook(&path).await.unwrap_err().outcome(), RequestOutcome::Unavailable);
    }

    #[tokio::test]
    async fn program_accepts_rejects_or_rejects_some_refs() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(run_hook(&script(&dir, "exit 0")).await, Ok(refused_refs(&[])));
        let input =
            r#"grep -q '"pusher":"alice"' && echo fine || { echo no such pusher; exit 1; }"#;
        assert_eq!(
            run_hook(&script(&dir, input)).await,
            Ok(refused_refs(&[])),
            "the hook receives the pusher"
        );
        assert_eq!(
            run_hook(&script(&dir, "echo not on a Friday; exit 1")).await,
            Err(Refusal::forbidden("not on a Friday"))
        );
        assert_eq!(
            run_hook(&script(&dir, "exit 3")).await,
            Err(Refusal::forbidden("rejected by the pre-receive hook (3)"))
        );
        let some = r#"echo '{"refused": {"refs/heads/a": "frozen"}}'"#;
        assert_eq!(
            run_hook(&script(&dir, some)).await,
            Ok(refused_refs(&[("refs/heads/a", "frozen")]))
        );
        let nothing = r#"echo '{"refused": null}'"#;
        assert_eq!(run_hook(&script(&dir, nothing)).await, Ok(refused_refs(&[])));
        let killed = run_hook(&script(&dir, "kill -9 $$")).await;
        assert_eq!(
            killed,
            Err(Refusal::unavailable("the pre-receive hook is unavailable: try again"))
        );
    }

    #[tokio::test]
    async fn long_rejections_apply_and_invalid_output_fails_closed() {
        let dir = tempfile::tempdir().unwrap();
        let long = "y".repeat(MAX_REASON_CHARS);
        let reason = long.as_str();
        let many = format!(
            r#"echo '{{"refused": {{"refs/heads/b": "{reason}", "refs/heads/a": "{reason}"}}}}'"#
        );
        assert_eq!(
            run_hook(&script(&dir, &many)).await,
            Ok(refused_refs(&[("refs/heads/a", reason), ("refs/heads/b", reason)]))
        );
        let unavailable =
            Err(Refusal::unavailable("the pre-receive hook is unavailable: try again"));
        let cut = r#"echo '{"refused": {"refs/heads/a": "fro'"#;
        let odd = r#"echo '{"refused": "all"}'"#;
        let endless =
            r#"printf '{"refused": {"'; head -c 100000 /dev/zero | tr '\0' y; echo '": "no"}}'"#;
        for invalid in [cut, odd, endless] {
            assert_eq!(run_hook(&script(&dir, invalid)).await, unavailable, "{invalid}");
        }
    }

    #[tokio::test]
    async fn rejects_non_utf8_ref_by_its_lossy_name() {
        let dir = tempfile::tempdir().unwrap();
        let mut request = request();
        let name = RefName(b"refs/heads/\xff".to_vec());
        request.commands[0].name = name.clone();
        let all = r#"
            refs=$(grep -o '"refs/[^"]*"' | sed 's/$/: "no"/' | paste -sd, -)
            echo "{\"refused\": {$refs}}"
        "#;
        let refused = [name, request.commands[1].name.clone()].map(|name| (name, "no".to_owned()));
        assert_eq!(
            run_hook_for(&request, &script(&dir, all)).await,
            Ok(refused
                .map(|(name, reason): (_, String)| (name, Refusal::forbidden(reason)))
                .into())
        );
    }

    #[tokio::test]
    async fn abandoned_program_is_killed_by_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        let stubborn =
            format!("trap '' TERM; echo $$ > {}; while :; do sleep 0.1; done", pid.display());
        let tasks = trued_runtime::shutdown::Shutdown::new();
        let hook = build(&script(&dir, &stubborn), &TrustedRoots::default(), tasks.tasks())
            .unwrap()
            .unwrap();
        let repository = repository();
        let request = request();
        let has_pid = async || std::fs::read_to_string(&pid).is_ok_and(|text| text.ends_with('\n'));
        let started =
            trued_testkit::wait_until_async("the hook starts", Duration::from_mins(1), has_pid);
        tokio::select! {
            result = hook.check(&repository, "alice", &request, None) => panic!("{result:?}"),
            () = started => {}
        }
        assert!(tasks.finish(Duration::from_secs(20)).await);
        let pid: i32 = std::fs::read_to_string(&pid).unwrap().trim().parse().unwrap();
        assert!(
            rustix::process::test_kill_process(rustix::process::Pid::from_raw(pid).unwrap())
                .is_err()
        );
    }

    #[tokio::test]
    async fn url_hook_decides_and_fails_closed() {
        let routes = Router::new()
            .route("/yes", post(|| async { "" }))
            .route("/no", post(|| async { (StatusCode::FORBIDDEN, "frozen\u{1b} until Monday\n") }))
            .route("/broken", post(|| async { StatusCode::BAD_GATEWAY }))
            .route(
                "/some",
                post(|body: String| async move {
                    let input: serde_json::Value = serde_json::from_str(&body).unwrap();
                    let name = input["commands"][1]["name"].as_str().unwrap().to_owned();
                    assert_eq!(input["options"][0], "reason=x");
                    serde_json::json!({ "refused": { name: input["repository"] } }).to_string()
                }),
            );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = trued_runtime::shutdown::Shutdown::new();
        tasks.spawn_once(async move { axum::serve(listener, routes).await.unwrap() });
        let at = |path: &str| format!("http://{address}/{path}");
        assert_eq!(run_hook(&at("yes")).await, Ok(refused_refs(&[])));
        assert_eq!(run_hook(&at("no")).await, Err(Refusal::forbidden("frozen  until Monday")));
        assert_eq!(
            run_hook(&at("some")).await,
            Ok(refused_refs(&[("refs/heads/b", "team/thing")]))
        );
        let unavailable =
            Err(Refusal::unavailable("the pre-receive hook is unavailable: try again"));
        assert_eq!(run_hook(&at("broken")).await, unavailable);
        assert_eq!(run_hook("http://127.0.0.1:1/").await, unavailable);
    }

    #[tokio::test]
    async fn https_hook_requires_a_trusted_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let routes = Router::new().route("/", post(|| async { "" }));
        let (url, roots) = trued_testkit::http::serve_https(directory.path(), routes).await;
        let hook = build(&url, &roots, TaskTracker::new()).unwrap().unwrap();
        assert_eq!(
            hook.check(&repository(), "alice", &request(), None).await,
            Ok(refused_refs(&[]))
        );
        assert_eq!(run_hook(&url).await.unwrap_err().outcome(), RequestOutcome::Unavailable);
    }

    #[test]
    fn rejects_invalid_policy_setting() {
        for invalid in ["hook", "ftp://example.org/", "/nonexistent/hook", "file:///etc/passwd"] {
            assert!(
                build(invalid, &TrustedRoots::default(), TaskTracker::new()).is_err(),
                "{invalid}"
            );
        }
        assert!(build("", &TrustedRoots::default(), TaskTracker::new()).unwrap().is_none());
    }
}
