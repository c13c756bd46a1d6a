//! Admin operations on a prefix whose repositories are mirrored on their first read.

use super::settings::{audit_detail, change_detail, changed_settings, new_settings, parse_url};
use crate::change::{Change, changed};
use crate::error::AdminError;
use crate::gate;
use crate::state::Admin;
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, RemoveMirrorRequest,
    SetMirrorRequest,
};
use trued_db::access::forge_readers;
use trued_db::storage::mirrors::{self, Mirror, prefixes, reads};
use trued_model::audit::AuditAction;
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_list};
use trued_model::id::RepositoryId;
use trued_model::mirror::MirroredPrefix;
use trued_model::operator::Operator;
use trued_model::write_gate::MirrorWrite;
use trued_model::{Millis, Timestamp};

/// Routers compare every unknown name with all of them, and each fileserver stores them.
const MAX_PREFIXES: usize = 1_000;
const MAX_LISTED: usize = 10;

pub(super) async fn list(admin: &Admin) -> Result<Vec<MirrorDetails>, AdminError> {
    Ok(prefixes::all(&admin.db).await?.into_iter().map(details).collect())
}

pub(super) fn details(prefix: MirroredPrefix) -> MirrorDetails {
    let name = prefix.pattern();
    let settings = prefix.settings;
    MirrorDetails {
        name,
        url: format!("{}*", settings.url),
        refs: settings.refs.iter().map(str::to_owned).collect(),
        interval_ms: settings.interval_ms,
        max_staleness_ms: settings.max_staleness_ms,
        protected: settings.protected,
        held: None,
        due_at: Timestamp::EPOCH,
        pulled_at: None,
        lag_ms: Millis::default(),
        error: None,
        lfs_warning: None,
        webhook_secret: None,
    }
}

/// Returns `None` if `pattern` is not the pattern of a mirrored prefix.
pub(super) async fn find(
    admin: &Admin,
    pattern: &str,
) -> Result<Option<MirroredPrefix>, AdminError> {
    let Some(prefix) = MirroredPrefix::parse(pattern) else { return Ok(None) };
    Ok(prefixes::covering(&admin.db, &prefix).await?.filter(|found| found.prefix == prefix))
}

pub(super) async fn add(
    admin: &Admin,
    operator: &Operator,
    request: &AddMirrorRequest,
) -> Result<AddMirrorResponse, AdminError> {
    let prefix = MirroredPrefix::parse(&request.name).ok_or_else(|| {
        AdminError::bad_request(format!("invalid prefix {:?}", request.name))
            .hint("use OWNER/* with letters, digits, '.', '_' and '-', or * for a whole forge")
    })?;
    let url = parse_url(&directory_url(&request.url))?;
    let settings = new_settings(admin, &url, request)?;
    let prefix = MirroredPrefix { prefix, settings, former_urls: Vec::new() };
    check_unused(admin, &prefix).await?;
    gate::check_configurable(admin).await?;

    let pattern = prefix.pattern();
    let exposes_private =
        prefix.settings.credentials.is_some() && reads::may_be_anonymous(&admin.db).await?;
    let respond = |message, changed| {
        Ok(AddMirrorResponse { message, changed, has_refs: None, exposes_private })
    };
    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = async { respond(format!("{pattern} would mirror {url}*"), false) };
    let write = async {
        if exposes_private && !request.overwrite {
            return Err(exposure(&pattern));
        }
        let db = change.audited(AuditAction::MirrorAdd, &pattern, audit_detail(&prefix.settings));
        prefixes::set(&db, &prefix).await?;
        respond(format!("{pattern} now mirrors {url}*; each appears on its first read"), true)
    };
    change.preview_or_apply(preview, write).await
}

fn directory_url(typed: &str) -> String {
    let base = typed.trim_end_matches(".git").trim_end_matches('*').trim_end_matches('/');
    if base.ends_with(':') { base.to_owned() } else { format!("{base}/") }
}

/// Also changes the existing mirrors of the prefix. They keep credentials of their own, unless they
/// move. Repeating a request that was interrupted completes it.
pub(super) async fn set(
    admin: &Admin,
    operator: &Operator,
    old: MirroredPrefix,
    request: &SetMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let pattern = old.pattern();
    if request.accept {
        return Err(AdminError::bad_request("accept the changes of each mirror by its name"));
    }
    let was_public = old.settings.credentials.is_none();
    let url = request.url.as_deref().map(directory_url);
    let request = &SetMirrorRequest { url, ..request.clone() };
    let mut prefix = old.clone();
    prefix.settings = changed_settings(admin, old.settings.clone(), request)?;
    if prefix.settings.url != old.settings.url && !prefix.former_urls.contains(&old.settings.url) {
        prefix.former_urls.push(old.settings.url);
    }
    if was_public
        && prefix.settings.credentials.is_some()
        && reads::may_be_anonymous(&admin.db).await?
    {
        return Err(exposure(&pattern).hint("remove the prefix, and add it again to confirm that"));
    }
    gate::check_configurable(admin).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let write = async {
        let detail = change_detail(&prefix.settings, request);
        prefixes::set(&change.audited(AuditAction::MirrorSet, &pattern, detail), &prefix).await?;
        let mut below = MirrorsBelow::new(&prefix);
        while let Some(mirror) = below.next(admin).await? {
            let url = prefix.url_of(&mirror.name).filter(|url| *url != mirror.url);
            let own = mirrors::credentials(&admin.db, &mirror).await?;
            let stored = mirror.settings(own.filter(|_| url.is_none()));
            let inherited = SetMirrorRequest { url, credentials: None, ..request.clone() };
            let settings = changed_settings(admin, stored.clone(), &inherited)?;
            if settings != stored {
                let id = mirror.repository_id;
                let permit = gate::permit(admin, operator, MirrorWrite::Configure, id).await?;
                mirrors::set(&admin.db, permit, &settings).await?;
            }
        }
        admin.trigger.raise(GoalEvent::Requested);
        Ok(changed(format!("changed the mirrors {pattern}")))
    };
    change.apply(format!("the mirrors {pattern} would be changed"), write).await
}

pub(super) async fn remove(
    admin: &Admin,
    operator: &Operator,
    prefix: &MirroredPrefix,
    request: &RemoveMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    gate::check_configurable(admin).await?;
    if request.writable {
        return make_writable(admin, operator, prefix, request).await;
    }
    let pattern = prefix.pattern();
    let rest = "existing mirrors stay, and are pulled without its credentials";
    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let write = async {
        let db =
            change.audited(AuditAction::MirrorRemove, &pattern, audit_detail(&prefix.settings));
        prefixes::remove(&db, &prefix.prefix).await?;
        Ok(changed(format!("{pattern} is no longer mirrored; {rest}")))
    };
    change.apply(format!("{pattern} would no longer be mirrored; {rest}"), write).await
}

/// The prefix goes last, so that repeating a request that was interrupted completes it.
async fn make_writable(
    admin: &Admin,
    operator: &Operator,
    prefix: &MirroredPrefix,
    request: &RemoveMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let db = &admin.db;
    let pattern = prefix.pattern();
    let mut count = 0_usize;
    let mut losses = Vec::new();
    let mut below = MirrorsBelow::new(prefix);
    while let Some(mirror) = below.next(admin).await? {
        count += 1;
        let readers = forge_readers::count(db, mirror.repository_id).await?;
        losses.extend((readers > 0).then(|| format!("{} ({readers})", mirror.name)));
    }
    let mirrors = format_count(count, "mirror");
    let recent = match losses.len() {
        0 => "none has read lately".to_owned(),
        _ => format!("they have lately read {}", format_list(&losses, MAX_LISTED)),
    };
    let preview = format!(
        "{mirrors} of {pattern} would accept pushes. The forge's tokens and its anonymous readers \
         would lose access; {recent}. trued's own tokens and keys would keep theirs, but only \
         under the exact spelling that `trued mirror list` shows"
    );
    let stop_mirrors = async || {
        let mut below = MirrorsBelow::new(prefix);
        while let Some(Mirror { repository_id, .. }) = below.next(admin).await? {
            let permit = gate::permit(admin, operator, MirrorWrite::Configure, repository_id);
            mirrors::remove(db, permit.await?).await?;
        }
        Ok::<_, AdminError>(())
    };

    let change = Change::new(db, &operator.name, request.reason.as_deref(), request.dry_run);
    let write = async {
        let mut detail = audit_detail(&prefix.settings);
        detail["writable"] = count.into();
        stop_mirrors().await?;
        let audited = change.audited(AuditAction::MirrorRemove, &pattern, detail);
        prefixes::remove(&audited, &prefix.prefix).await?;
        // A read may have created another meanwhile.
        stop_mirrors().await?;
        Ok(changed(format!("{pattern} is no longer mirrored, and its {mirrors} accept pushes")))
    };
    change.apply(preview, write).await
}

/// Reads the mirrors below a prefix, a page at a time.
struct MirrorsBelow<'a> {
    prefix: &'a str,
    after: String,
    page: std::vec::IntoIter<(RepositoryId, String, Option<String>)>,
}

impl<'a> MirrorsBelow<'a> {
    fn new(prefix: &'a MirroredPrefix) -> Self {
        Self { prefix: &prefix.prefix, after: String::new(), page: Vec::new().into_iter() }
    }

    async fn next(&mut self, admin: &Admin) -> Result<Option<Mirror>, AdminError> {
        loop {
            if self.page.len() == 0 {
                let page = prefixes::repositories(&admin.db, self.prefix, &self.after).await?;
                self.page = page.into_iter();
            }
            let Some((id, name, _)) = self.page.next() else { return Ok(None) };
            self.after = name;
            if let Some(mirror) = mirrors::by_id(&admin.db, id).await? {
                return Ok(Some(mirror));
            }
        }
    }
}

fn exposure(pattern: &str) -> AdminError {
    AdminError::unsafe_now(format!(
        "a router allows anonymous reads, so anyone could read what the credentials of {pattern} \
         reach"
    ))
}

/// Refuses a prefix that overlaps another, or has a repository that is not its own mirror.
async fn check_unused(admin: &Admin, new: &MirroredPrefix) -> Result<(), AdminError> {
    let all = prefixes::all(&admin.db).await?;
    let overlaps = |other: &&MirroredPrefix| {
        other.prefix.starts_with(&new.prefix) || new.prefix.starts_with(&other.prefix)
    };
    if let Some(other) = all.iter().find(overlaps) {
        return Err(AdminError::refused(format!("{} is already mirrored", other.pattern()))
            .hint("use `trued mirror set`, or first `trued mirror remove`"));
    }
    if all.len() >= MAX_PREFIXES {
        return Err(AdminError::refused(format!("{MAX_PREFIXES} prefixes are already mirrored")));
    }
    let mut after = String::new();
    loop {
        let mut page = prefixes::repositories(&admin.db, &new.prefix, &after).await?;
        let other = page.iter().find(|(_, name, url)| url.is_none() || *url != new.url_of(name));
        if let Some((_, name, _)) = other {
            return Err(AdminError::refused(format!(
                "{} has other repositories, such as {name}",
                new.pattern()
            ))
            .hint("choose another prefix, or rename them"));
        }
        let Some((_, last, _)) = page.pop() else { return Ok(()) };
        after = last;
    }
}
