//! Changes refs with Git, the content API and undo, and records each outcome in the model.

use super::lfs;
use super::reads::{PRIVATE_REFS, checked_refs, fetch, private_ref, register};
use crate::clients::Client;
use crate::disks::{self, QUORUM};
use crate::ledger::{ChainUpdate, PushOutcome, RefValue};
use crate::model::{Repository, SHARED_REF};
use crate::transport::{Access, Response, Role, TIMEOUT, bearer, http};
use serde_json::{Value, json};
use std::time::Instant;
use trued_testkit::git::git_with_input;

/// HEAD follows the first branch of an empty repository, which then cannot be deleted.
const CURRENT_BRANCH: &str = "deletion of the current branch";
/// Why an update is refused if the ref does not have the expected value.
const MOVED: &[&str] = &["stale info", "incorrect old value", "error: 409", "refs have moved"];

/// A compare-and-swap of one ref.
struct Update {
    reference: String,
    old: RefValue,
    new: RefValue,
    /// The reasons for which it may be refused.
    refusals: Vec<&'static str>,
    started: Instant,
}

impl Update {
    fn new(reference: String, old: RefValue, is_contended: bool) -> Self {
        let mut refusals = vec![CURRENT_BRANCH];
        if is_contended {
            refusals.extend(MOVED);
        }
        Self { reference, old, new: None, refusals, started: Instant::now() }
    }

    /// Selects a private ref. The update deletes it, unless the caller sets a new value.
    fn of_private_ref(client: &mut Client, repository: &Repository) -> Option<Self> {
        let index = client.rng.index(PRIVATE_REFS);
        Self::of_nth_ref(client, repository, index)
    }

    fn of_nth_ref(client: &mut Client, repository: &Repository, index: usize) -> Option<Self> {
        let reference = private_ref(client, index);
        let mut allowed = register(client, repository, &reference).allowed_values();
        let is_in_doubt = allowed.len() > 1;
        let old = if is_in_doubt {
            checked_refs(client, repository)?.remove(&reference)
        } else {
            allowed.pop_first().flatten()
        };
        Some(Self::new(reference, old, is_in_doubt))
    }

    /// Records the outcome for a private ref. Returns the update if it was acknowledged, after
    /// checking directly on disk that a quorum of replicas has it.
    fn record(
        self,
        client: &mut Client,
        repository: &Repository,
        outcome: PushOutcome,
    ) -> Option<Self> {
        let model = client.model;
        model.count(&format!("updates {outcome:?}").to_lowercase());
        let register = register(client, repository, &self.reference);
        register.record(outcome, (self.old.clone(), self.new.clone()));
        if outcome != PushOutcome::Acknowledged {
            return None;
        }
        let allowed = register.allowed_values();
        let below_quorum = || {
            let values = disks::ref_values(&model.roots, repository.id, &self.reference);
            let have = values.iter().filter(|value| allowed.contains(*value)).count();
            (have < QUORUM).then_some(values)
        };
        // Check twice, because replicas can be added or removed during the scan.
        let values = below_quorum().and_then(|_| below_quorum());
        if let Some(values) = values.filter(|_| repository.intact.held_since(self.started)) {
            let message = format!("disks have {values:?} for {}, not {allowed:?}", self.reference);
            client.report_loss(repository, &message);
        }
        Some(self)
    }
}

struct Commit {
    id: String,
    message: String,
}

/// Creates a unique commit whose only file has this content. Its date is fixed, so that the content
/// API creates the same commit, and the model knows its ID even if the response is lost.
fn commit(client: &Client, parent: Option<&str>, content: &str) -> Commit {
    let message = client.model.unique("commit ") + "\n";
    let from = parent.map(|parent| format!("from {parent}\n")).unwrap_or_default();
    let script = format!(
        "commit refs/heads/last\nmark :1\ncommitter User <user@example.org> 1700000000 +0000\n\
         data {}\n{message}{from}M 100644 inline file\ndata {}\n{content}\n\nget-mark :1\n",
        message.len(),
        content.len()
    );
    let import = ["fast-import", "--quiet", "--force"];
    let id = git_with_input(&client.store, &import, script.as_bytes());
    let id = String::from_utf8_lossy(&id).trim().to_owned();
    let mut pointers = client.model.lfs_pointers.lock().unwrap();
    if let Some(inherited) = parent.and_then(|parent| pointers.get(parent)).cloned() {
        pointers.insert(id.clone(), inherited);
    }
    Commit { id, message }
}

/// The identity that [`commit`] uses, for the content API.
fn committer() -> Value {
    json!({ "name": "User", "email": "user@example.org", "date": "2023-11-14T22:13:20Z" })
}

pub fn noise(client: &mut Client) -> String {
    let length = 32 + client.rng.below(4_000);
    noise_of_length(client, length)
}

pub fn noise_of_length(client: &mut Client, length: u64) -> String {
    (0..length).map(|_| char::from(b'!' + u8::try_from(client.rng.below(90)).unwrap())).collect()
}

/// Parses the result for one ref from the push report. The exit status alone is not sufficient.
fn parse_outcome(response: &Response, reference: &str) -> PushOutcome {
    match response.body.lines().find(|line| line.contains(&format!(":{reference}\t"))) {
        Some(line) if !line.starts_with('!') && response.is_served() => PushOutcome::Acknowledged,
        Some(line) if line.contains("rejected]") && !line.contains("push outcome unknown") => {
            PushOutcome::Rejected
        }
        _ => PushOutcome::Unknown,
    }
}

/// Returns the outcome, and the router that gave it.
fn send_push(
    client: &mut Client,
    repository: &Repository,
    update: &Update,
) -> (PushOutcome, usize) {
    let Update { reference, old, new, refusals, .. } = update;
    let remote = client.remote(repository, Access::Write);
    let lease = format!("--force-with-lease={reference}:{}", old.as_deref().unwrap_or_default());
    let refspec = format!("{}:{reference}", new.as_deref().unwrap_or_default());
    let store = client.store.clone();
    let mut outcome = PushOutcome::Rejected;
    let mut send = |timeout: &str| {
        let push = ["push", "--porcelain", &lease, &remote.url, &refspec];
        let response = remote.git(&store, timeout, &push);
        match parse_outcome(&response, reference) {
            // A rejected repetition says nothing about an earlier try.
            PushOutcome::Rejected => {}
            other => outcome = other,
        }
        response.refusable(refusals)
    };
    if client.rng.below(100) < 2 {
        // This client disconnects in the middle of its push.
        send("0.2");
    } else {
        client.request("push", Some(repository), || send(TIMEOUT));
    }
    if outcome == PushOutcome::Acknowledged && remote.url.starts_with("ssh:") {
        client.model.count("pushes over SSH");
    }
    (outcome, remote.router)
}

/// Creates, advances, rewrites or deletes a private ref.
fn pushed(client: &mut Client, repository: &Repository) -> Option<Update> {
    let mut update = Update::of_private_ref(client, repository)?;
    let content = if client.rng.below(4) == 0 { noise(client) } else { "common".to_owned() };
    update.new = match (&update.old, client.rng.below(100)) {
        (Some(_), 0..=14) => None,
        (Some(_), 15..=34) | (None, _) => Some(commit(client, None, &content).id),
        (Some(tip), _) => Some(commit(client, Some(tip), &content).id),
    };
    let (outcome, _) = send_push(client, repository, &update);
    update.record(client, repository, outcome)
}

pub fn push(client: &mut Client, repository: &Repository) -> Option<()> {
    pushed(client, repository).map(drop)
}

/// Pushes a commit with this content to the private ref with this index.
pub fn advance(
    client: &mut Client,
    repository: &Repository,
    index: usize,
    content: &str,
) -> Option<()> {
    let mut update = Update::of_nth_ref(client, repository, index)?;
    update.new = Some(commit(client, update.old.as_deref(), content).id);
    let (outcome, _) = send_push(client, repository, &update);
    update.record(client, repository, outcome).map(drop)
}

/// Deletes the private ref with this index, unless an earlier try did.
pub fn delete(client: &mut Client, repository: &Repository, index: usize) -> Option<()> {
    let update = Update::of_nth_ref(client, repository, index)?;
    if update.old.is_none() {
        return Some(());
    }
    let (outcome, _) = send_push(client, repository, &update);
    update.record(client, repository, outcome).map(drop)
}

pub fn push_with_lfs(client: &mut Client, repository: &Repository) -> Option<()> {
    let mut update = Update::of_private_ref(client, repository)?;
    let object = lfs::upload_any_size(client, repository)?;
    let id = commit(client, update.old.as_deref(), &lfs::pointer(&object)).id;
    client.model.lfs_pointers.lock().unwrap().entry(id.clone()).or_default().push(object);
    update.new = Some(id);
    let (outcome, _) = send_push(client, repository, &update);
    update.record(client, repository, outcome).map(drop)
}

pub fn push_shared(client: &mut Client, repository: &Repository) -> Option<()> {
    let old = checked_refs(client, repository)?.remove(SHARED_REF);
    let new = commit(client, None, "common").id;
    let update = Update { new: Some(new.clone()), ..Update::new(SHARED_REF.to_owned(), old, true) };
    let (outcome, router) = send_push(client, repository, &update);
    client.model.count(&format!("updates {outcome:?}").to_lowercase());
    let Update { old, started, .. } = update;
    let link = ChainUpdate { old, new, started, finished: Instant::now(), outcome, router };
    repository.shared_updates.lock().unwrap().push(link);
    (outcome == PushOutcome::Acknowledged).then_some(())
}

/// Commits to a private ref, or deletes it.
fn written_through_api(client: &mut Client, repository: &Repository) -> Option<Update> {
    let update = Update::of_private_ref(client, repository)?;
    let is_deletion = client.rng.below(5) == 0;
    send_to_api(client, repository, update, is_deletion)
}

pub fn advance_through_api(
    client: &mut Client,
    repository: &Repository,
    index: usize,
) -> Option<()> {
    let update = Update::of_nth_ref(client, repository, index)?;
    send_to_api(client, repository, update, false).map(drop)
}

fn send_to_api(
    client: &mut Client,
    repository: &Repository,
    mut update: Update,
    is_deletion: bool,
) -> Option<Update> {
    let old = update.old.clone()?;
    let branch = update.reference.trim_start_matches("refs/heads/");
    let (method, route, body) = if is_deletion {
        ("DELETE", format!("git/refs/heads/{branch}"), json!({ "expected_head": old }))
    } else {
        let content = noise(client);
        let Commit { id, message } = commit(client, Some(&old), &content);
        update.new = Some(id);
        let body = json!({
            "branch": branch,
            "expected_head": old,
            "message": message,
            "committer": committer(),
            "files": [{ "path": "file", "content": content }],
        });
        ("POST", "commits".to_owned(), body)
    };
    request_update(client, repository, update, method, &route, &body)
}

/// Sends a request of the content API that makes this update, and records its outcome.
fn request_update(
    client: &mut Client,
    repository: &Repository,
    update: Update,
    method: &str,
    route: &str,
    body: &Value,
) -> Option<Update> {
    let url = client.content_url(repository, route);
    let headers = [bearer(&repository.owner.write_token)];
    let mut outcome = PushOutcome::Rejected;
    client.request("API write", Some(repository), || {
        let response = http(method, &url, &headers, Some(&body.to_string()));
        // Of the errors that the API sends, only 502 leaves the outcome open. A rejected repetition
        // says nothing about an earlier try.
        if !["error: 4", "error: 503"].iter().any(|code| response.text.contains(code)) {
            outcome = response.outcome();
        }
        response.refusable(&update.refusals)
    });
    update.record(client, repository, outcome)
}

/// Sends one commit to two routers under one key. Both must answer with it, although the branch no
/// longer has the expected head. Without that head, a delayed try could make an unknown commit.
pub fn write_with_key(client: &mut Client, repository: &Repository) -> Option<()> {
    let index = client.rng.index(PRIVATE_REFS);
    let (mut update, old) = after_advance(client, repository, index, "common")?;
    let content = noise(client);
    let Commit { id, message } = commit(client, Some(&old), &content);
    let body = json!({
        "branch": update.reference,
        "expected_head": old,
        "message": message,
        "committer": committer(),
        "files": [{ "path": "file", "content": content }],
    });
    let headers = [bearer(&repository.owner.write_token), format!("Idempotency-Key: {id}")];
    let mut outcome = PushOutcome::Unknown;
    for _ in 0..2 {
        let url = client.content_url(repository, "commits");
        let send = || http("POST", &url, &headers, Some(&body.to_string()));
        let Some(created) = client.request("keyed write", Some(repository), send).json() else {
            continue;
        };
        outcome = PushOutcome::Acknowledged;
        if created["sha"] != id {
            client.report_loss(repository, &format!("a keyed write made {created}, not {id}"));
        }
    }
    update.new = Some(id);
    update.record(client, repository, outcome).map(drop)
}

pub fn write_through_api(client: &mut Client, repository: &Repository) -> Option<()> {
    written_through_api(client, repository).map(drop)
}

/// Pushes to one private ref, squashes it into another, deletes it, and fetches the result.
pub fn squash(client: &mut Client, repository: &Repository) -> Option<()> {
    let base_index = client.rng.index(PRIVATE_REFS);
    let head_index = (base_index + 1) % PRIVATE_REFS;
    if Update::of_nth_ref(client, repository, base_index)?.old.is_none() {
        advance(client, repository, base_index, "common")?;
    }
    let mut base = Update::of_nth_ref(client, repository, base_index)?;
    let mut head = Update::of_nth_ref(client, repository, head_index)?;
    let old = base.old.clone()?;

    let has_lfs = client.rng.below(3) == 0;
    let object = if has_lfs { Some(lfs::upload(client, repository)?) } else { None };
    let content = object.as_ref().map_or_else(|| noise(client), lfs::pointer);
    let tip = commit(client, Some(&old), &content).id;
    let squashed = commit(client, Some(&old), &content);
    for id in [&tip, &squashed.id] {
        let mut pointers = client.model.lfs_pointers.lock().unwrap();
        pointers.entry(id.clone()).or_default().extend(object.clone());
    }
    head.new = Some(tip.clone());
    let (outcome, _) = send_push(client, repository, &head);
    head.record(client, repository, outcome)?;

    // With both sides given as IDs, even a delayed request can create no other commit.
    let body = json!({
        "base": base.reference.trim_start_matches("refs/heads/"),
        "expected_head": old,
        "head": tip,
        "merge_method": "squash",
        "commit_message": squashed.message,
        "committer": committer(),
    });
    base.new = Some(squashed.id);
    let acknowledged = request_update(client, repository, base, "POST", "merges", &body);
    // A squash with an unknown outcome may still be running, and then races with this deletion.
    delete(client, repository, head_index)?;
    acknowledged.and_then(|_| fetch(client, repository))
}

/// Pushes `content` to a private ref, and returns an update that starts from that commit.
fn after_advance(
    client: &mut Client,
    repository: &Repository,
    index: usize,
    content: &str,
) -> Option<(Update, String)> {
    advance(client, repository, index, content)?;
    let update = Update::of_nth_ref(client, repository, index)?;
    let tip = update.old.clone()?;
    Some((update, tip))
}

/// Sends `changes`, which must give the only file this content, as a commit.
fn commit_changes(
    client: &mut Client,
    repository: &Repository,
    mut update: Update,
    content: &str,
    mut changes: Value,
) -> Option<()> {
    let Commit { id, message } = commit(client, update.old.as_deref(), content);
    changes["branch"] = json!(update.reference);
    changes["expected_head"] = json!(update.old);
    changes["message"] = json!(message);
    changes["committer"] = committer();
    update.new = Some(id);
    request_update(client, repository, update, "POST", "commits", &changes).map(drop)
}

/// Takes the file, or the whole tree, from an earlier commit.
pub fn restore(client: &mut Client, repository: &Repository) -> Option<()> {
    let index = client.rng.index(PRIVATE_REFS);
    let content = noise(client);
    let (_, earlier) = after_advance(client, repository, index, &content)?;
    let (update, _) = after_advance(client, repository, index, "common")?;
    let path = ["", "file"][client.rng.index(2)];
    let files = json!([{ "path": path, "source": format!("{earlier}:{path}") }]);
    commit_changes(client, repository, update, &content, json!({ "files": files }))
}

pub fn apply_patch(client: &mut Client, repository: &Repository) -> Option<()> {
    let index = client.rng.index(PRIVATE_REFS);
    let (update, _) = after_advance(client, repository, index, "old\n")?;
    let content = noise(client) + "\n";
    let patch = format!("--- a/file\n+++ b/file\n@@ -1 +1 @@\n-old\n+{content}");
    commit_changes(client, repository, update, &content, json!({ "patch": patch }))
}

/// Makes two private refs conflict, previews their merge, and squashes it with a resolution.
pub fn resolve(client: &mut Client, repository: &Repository) -> Option<()> {
    let index = client.rng.index(PRIVATE_REFS);
    let (_, start) = after_advance(client, repository, index, "start")?;
    let mut head = Update::of_nth_ref(client, repository, (index + 1) % PRIVATE_REFS)?;
    let theirs = commit(client, Some(&start), "theirs").id;
    head.new = Some(theirs.clone());
    let (outcome, _) = send_push(client, repository, &head);
    head.record(client, repository, outcome)?;
    let (mut base, ours) = after_advance(client, repository, index, "ours")?;

    let mut body = json!({ "base": base.reference, "head": theirs, "dry_run": true });
    let url = client.content_url(repository, "merges");
    let headers = [bearer(&repository.owner.write_token)];
    let send = || http("POST", &url, &headers, Some(&body.to_string()));
    let preview = client.request("API preview", Some(repository), send).json()?;
    if preview["base_sha"] == ours && preview["conflicts"][0]["head"]["content"] != "theirs" {
        client.report_loss(repository, &format!("the preview lacks the conflict: {preview}"));
    }

    let content = noise(client);
    let Commit { id, message } = commit(client, Some(&ours), &content);
    body = json!({
        "base": base.reference,
        "expected_head": ours,
        "head": theirs,
        "merge_method": "squash",
        "files": [{ "path": "file", "content": content }],
        "commit_message": message,
        "committer": committer(),
    });
    base.new = Some(id);
    request_update(client, repository, base, "POST", "merges", &body).map(drop)
}

/// Writes to a private ref, finds that write in the push log and reverts it.
pub fn write_and_undo(client: &mut Client, repository: &Repository) -> Option<()> {
    let write = [pushed, written_through_api][client.rng.index(2)];
    let written = write(client, repository)?;
    let id = repository.id.to_string();
    let log = ["repo", "log", &id, "--ref", &written.reference];
    let log = client.command(Role::Viewer, Some(repository), &log).json()?;
    let entry = log["pushes"].as_array().expect("pushes").iter().find(|push| {
        let change = &push["refs"][0];
        push["state"] == "committed"
            && change["old"] == json!(written.old)
            && change["new"] == json!(written.new)
    });
    let Some(entry) = entry else {
        client.report_loss(repository, &format!("the log lacks {:?}: {log}", written.new));
        return None;
    };
    let undo = ["repo", "undo", &id, &entry["id"].to_string(), "--yes"];
    let response =
        client.refusable_command(Role::Operator, Some(repository), &undo, &written.refusals);
    let reverted = Update { old: written.new, new: written.old, ..written };
    reverted.record(client, repository, response.outcome()).map(drop)
}
