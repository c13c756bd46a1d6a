//! What forges have refused lately. To a forge, all routers and workers may be one address.

use std::time::Duration;

use trued_model::Millis;

use crate::{Database, Result};

/// The period in which GitLab counts failed logins.
const LOGIN_WINDOW: Duration = Duration::from_mins(3);

/// The recent logins that the forge has rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FailedLogins {
    pub of_all: i64,
    pub of_subject: i64,
    /// The time since the last one of the subject.
    pub quiet_ms: Option<Millis>,
}

/// `subject` is the address of a client, or stands for stored credentials.
pub async fn failed_logins(db: &Database, subject: &str) -> Result<FailedLogins> {
    let sql = r"/* forge_refusals::failed_logins */
        SELECT count(*) AS of_all,
               count(CASE WHEN r.subject = $1 THEN 1 END) AS of_subject,
               min(CASE WHEN r.subject = $1 THEN c.now - r.refused_at END) AS quiet_ms
          FROM forge_refusals r
         CROSS JOIN clock c
         WHERE r.kind = 'login' AND c.now BETWEEN r.refused_at AND r.expires_at";
    db.read(sql).bind(subject).fetch_one().await
}

pub async fn record_failed_login(db: &Database, subject: &str) -> Result<()> {
    record(db, "login", subject, LOGIN_WINDOW).await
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

/// Also deletes the rows that no longer count, which keeps the table small.
async fn record(db: &Database, kind: &str, subject: &str, lifetime: Duration) -> Result<()> {
    let sql = r"/* forge_refusals::record */
        INSERT INTO forge_refusals (kind, subject, refused_at, expires_at)
        SELECT $1, $2, now, now + $3
          FROM clock";
    db.write(sql).bind(kind).bind(subject).bind(Millis::from(lifetime)).execute().await?;
    let sql = r"/* forge_refusals::expire */
        DELETE FROM forge_refusals
         WHERE (SELECT now FROM clock) NOT BETWEEN refused_at AND expires_at";
    db.write(sql).execute().await.map(drop)
}
