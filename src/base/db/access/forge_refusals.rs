//! What forges have refused lately, and what that has cost clients. To a forge, all routers and
//! workers may be one address.

use std::time::Duration;

use trued_model::{Millis, Timestamp};

use crate::{Database, Result};

/// The period in which GitLab counts failed logins.
pub const LOGIN_WINDOW: Duration = Duration::from_mins(3);
/// How long a delayed login, and a relay for want of a mirror, can be reported.
const DELAY_LIFETIME: Duration = Duration::from_mins(10);
const RELAY_LIFETIME: Duration = Duration::from_hours(25);

/// The recent logins that the forge has rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FailedLogins {
    pub of_all: i64,
    pub of_subject: i64,
    /// The time since the last one of all.
    pub quiet_ms: Option<Millis>,
}

/// `subject` is the address of a client, or stands for stored credentials.
pub async fn failed_logins(db: &Database, subject: &str) -> Result<FailedLogins> {
    let sql = r"/* forge_refusals::failed_logins */
        SELECT count(*) AS of_all,
               count(CASE WHEN r.subject = $1 THEN 1 END) AS of_subject,
               min(c.now - r.refused_at) AS quiet_ms
          FROM forge_refusals r
         CROSS JOIN clock c
         WHERE r.kind = 'login' AND c.now BETWEEN r.refused_at AND r.expires_at";
    db.read(sql).bind(subject).fetch_one().await
}

pub async fn record_failed_login(db: &Database, subject: &str) -> Result<()> {
    record(db, "login", subject, LOGIN_WINDOW).await.map(drop)
}

/// Records a failure before the login is tried, and returns its time. Returns `None` if there have
/// been other failures or claims since `seen`. Of two that race, at least one sees the other.
pub async fn claim_login(
    db: &Database,
    subject: &str,
    seen: &FailedLogins,
) -> Result<Option<Timestamp>> {
    let at = record(db, "login", subject, LOGIN_WINDOW).await?;
    if failed_logins(db, subject).await?.of_all <= seen.of_all + 1 {
        return Ok(Some(at));
    }
    withdraw_login(db, subject, at).await.map(|()| None)
}

/// Takes back a claim whose login has not failed.
pub async fn withdraw_login(db: &Database, subject: &str, at: Timestamp) -> Result<()> {
    let sql = r"/* forge_refusals::withdraw_login */
        DELETE FROM forge_refusals
         WHERE kind = 'login' AND subject = $1 AND refused_at = $2";
    db.write(sql).bind(subject).bind(at).execute().await.map(drop)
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
    record(db, "rate-limit", host, wait).await.map(drop)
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
async fn record(db: &Database, kind: &str, subject: &str, lifetime: Duration) -> Result<Timestamp> {
    let sql = r"/* forge_refusals::record */
        INSERT INTO forge_refusals (kind, subject, refused_at, expires_at)
        SELECT $1, $2, now, now + $3
          FROM clock
        RETURNING refused_at";
    let at = db.write(sql).bind(kind).bind(subject).bind(Millis::from(lifetime)).scalar().await?;
    let sql = r"/* forge_refusals::expire */
        DELETE FROM forge_refusals
         WHERE (SELECT now FROM clock) NOT BETWEEN refused_at AND expires_at";
    db.write(sql).execute().await.map(|_| at)
}
