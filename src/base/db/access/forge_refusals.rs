//! What forges have refused lately, and what that has cost clients. To a forge, all routers and
//! workers may be one address.

use std::time::Duration;

use trued_model::Millis;

use crate::{Database, Result};

/// The period in which GitLab counts failed logins.
pub const LOGIN_WINDOW: Duration = Duration::from_mins(3);
/// Failures in that window from which routers and workers pause. GitLab bans at 30, and the
/// difference is for the logins that are tried after each pause.
pub const MAX_FAILED_LOGINS: i64 = 22;
/// A trial counts for at most this long, in case its router has crashed.
pub const TRIAL_LIFETIME: Duration = Duration::from_secs(30);
/// A forge that takes longer counts as down.
pub const TRIAL_PATIENCE: Duration = Duration::from_secs(5);
/// How long a delayed login, and a relay for want of a mirror, can be reported.
const DELAY_LIFETIME: Duration = Duration::from_mins(10);
const RELAY_LIFETIME: Duration = Duration::from_hours(25);

/// A login that is in flight, and may still fail.
#[derive(Debug, Clone)]
pub struct Trial {
    kind: &'static str,
    subject: String,
}

impl Trial {
    /// `is_known` is whether the forge has accepted the credentials before. `id` must be unique.
    pub fn new(subject: &str, is_known: bool, id: u64) -> Self {
        let kind = if is_known { "known-trial" } else { "trial" };
        Self { kind, subject: format!("{subject} {id:x}") }
    }
}

/// The recent logins that a forge has rejected, and those that it may be about to reject.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FailedLogins {
    pub of_all: i64,
    pub of_subject: i64,
    pub of_pulls: i64,
    /// The time since the last one of all.
    pub quiet_ms: Option<Millis>,
    pub trials: i64,
    /// Those that have outlasted [`TRIAL_PATIENCE`].
    pub overdue_trials: i64,
    /// The trials of credentials that are not known, and the subject's share of them.
    pub new_trials: i64,
    pub new_trials_of_subject: i64,
}

/// Returns the subject that stands for stored credentials. That of a client is its address.
pub fn pull_subject(digest: u64, host: &str) -> String {
    format!("{digest:x}@{host}")
}

/// Counts neither `own`, nor the pulls from other hosts.
pub async fn failed_logins(
    db: &Database,
    host: &str,
    subject: &str,
    own: Option<&Trial>,
) -> Result<FailedLogins> {
    let sql = r"/* forge_refusals::failed_logins */
        SELECT count(CASE WHEN r.kind = 'login' THEN 1 END) AS of_all,
               count(CASE WHEN r.subject = $2 THEN 1 END) AS of_subject,
               count(CASE WHEN r.subject LIKE '%@%' THEN 1 END) AS of_pulls,
               min(CASE WHEN r.kind = 'login' THEN c.now - r.refused_at END) AS quiet_ms,
               count(CASE WHEN r.kind <> 'login' THEN 1 END) AS trials,
               count(CASE WHEN r.kind <> 'login' AND r.refused_at + $4 < c.now THEN 1 END)
                 AS overdue_trials,
               count(CASE WHEN r.kind = 'trial' THEN 1 END) AS new_trials,
               count(CASE WHEN r.kind = 'trial' AND r.subject LIKE $2 || ' %' THEN 1 END)
                 AS new_trials_of_subject
          FROM forge_refusals r
         CROSS JOIN clock c
         WHERE r.kind IN ('login', 'trial', 'known-trial') AND r.subject <> $3
           AND (r.subject NOT LIKE '%@%' OR lower(r.subject) LIKE '%@' || lower($1))
           AND c.now BETWEEN r.refused_at AND r.expires_at";
    let own = own.map_or("", |own| &own.subject);
    let query = db.read(sql).bind(host).bind(subject).bind(own);
    query.bind(Millis::from(TRIAL_PATIENCE)).fetch_one().await
}

pub async fn record_failed_login(db: &Database, subject: &str) -> Result<()> {
    record(db, "login", subject, LOGIN_WINDOW).await
}

/// Of two routers that each begin a trial and then count, at least one sees the other's.
pub async fn begin_trial(db: &Database, trial: &Trial) -> Result<()> {
    insert(db, trial.kind, &trial.subject, TRIAL_LIFETIME).await
}

/// Record its failure first, so that it counts at all times.
pub async fn end_trial(db: &Database, trial: &Trial) -> Result<()> {
    let sql = r"/* forge_refusals::end_trial */
        DELETE FROM forge_refusals
         WHERE kind = $1 AND (subject = $2 OR expires_at < (SELECT now FROM clock))";
    db.write(sql).bind(trial.kind).bind(&trial.subject).execute().await.map(drop)
}

/// Records that credentials which the forge has not rejected have waited for others' failures. The
/// subject is whoever has failed most.
pub async fn record_delayed_login(db: &Database) -> Result<()> {
    let sql = r"/* forge_refusals::most_failed */
        SELECT subject
          FROM forge_refusals
         WHERE kind = 'login'
         GROUP BY subject
         ORDER BY count(*) DESC
         LIMIT 1";
    let culprit: Option<String> = db.read(sql).optional_scalar().await?;
    let Some(culprit) = culprit else { return Ok(()) };
    record_rarely(db, "delay", &culprit, DELAY_LIFETIME).await
}

/// Records that the forge has served a name that has got no mirror.
pub async fn record_unmirrored(db: &Database, name: &str) -> Result<()> {
    record_rarely(db, "unmirrored", name, RELAY_LIFETIME).await
}

/// Returns how much longer a host has asked not to be pulled.
pub async fn rate_limit(db: &Database, host: &str) -> Result<Option<Millis>> {
    let sql = r"/* forge_refusals::rate_limit */
        SELECT max(r.expires_at - c.now)
          FROM forge_refusals r
         CROSS JOIN clock c
         WHERE r.kind = 'rate-limit' AND r.subject = $1
           AND c.now BETWEEN r.refused_at AND r.expires_at";
    db.read(sql).bind(host).scalar().await
}

pub async fn record_rate_limit(db: &Database, host: &str, wait: Duration) -> Result<()> {
    record(db, "rate-limit", host, wait).await
}

/// Each row of a subject at least doubles the time since its first, so a busy one costs few rows.
/// The last is at most a tenth of the lifetime old.
async fn record_rarely(db: &Database, kind: &str, subject: &str, lifetime: Duration) -> Result<()> {
    let sql = r"/* forge_refusals::is_due */
        SELECT count(*) = 0
               OR min(c.now - r.refused_at) > $3
               OR min(c.now - r.refused_at) > max(r.refused_at) - min(r.refused_at) + 1000
          FROM forge_refusals r
         CROSS JOIN clock c
         WHERE r.kind = $1 AND r.subject = $2 AND c.now BETWEEN r.refused_at AND r.expires_at";
    if db.read(sql).bind(kind).bind(subject).bind(Millis::from(lifetime / 10)).scalar().await? {
        record(db, kind, subject, lifetime).await?;
    }
    Ok(())
}

/// Also deletes the rows that no longer count, which keeps the table small.
async fn record(db: &Database, kind: &str, subject: &str, lifetime: Duration) -> Result<()> {
    insert(db, kind, subject, lifetime).await?;
    let sql = r"/* forge_refusals::expire */
        DELETE FROM forge_refusals
         WHERE (SELECT now FROM clock) NOT BETWEEN refused_at AND expires_at";
    db.write(sql).execute().await.map(drop)
}

async fn insert(db: &Database, kind: &str, subject: &str, lifetime: Duration) -> Result<()> {
    let sql = r"/* forge_refusals::insert */
        INSERT INTO forge_refusals (kind, subject, refused_at, expires_at)
        SELECT $1, $2, now, now + $3
          FROM clock";
    db.write(sql).bind(kind).bind(subject).bind(Millis::from(lifetime)).execute().await.map(drop)
}
