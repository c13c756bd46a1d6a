//! Who changed what, and why.
use super::transaction::{Tx, within};
use super::{Database, Doing, Result, on, on_writer};
use crate::model::Millis;
use crate::model::brake::Brake;
use sqlx::types::Json;

/// One change by a person.
#[derive(Debug, Clone)]
pub struct Change<'a> {
    /// Who.
    pub who: &'a str,
    /// What, for example `fileserver.quiesce`.
    pub what: &'a str,
    /// To what: a name.
    pub subject: &'a str,
    /// Why.
    pub reason: Option<&'a str>,
    /// Old and new values.
    pub detail: serde_json::Value,
}

/// A change that is yet to be made: whoever begins its transaction keeps it there.
#[derive(Debug)]
pub(super) struct Note {
    who: String,
    what: String,
    subject: String,
    reason: Option<String>,
    detail: serde_json::Value,
}

impl From<&Change<'_>> for Note {
    fn from(change: &Change<'_>) -> Self {
        Self {
            who: change.who.to_owned(),
            what: change.what.to_owned(),
            subject: change.subject.to_owned(),
            reason: change.reason.map(str::to_owned),
            detail: change.detail.clone(),
        }
    }
}

impl Note {
    /// Something that a person did for a goal is undone, since the goal went with its file.
    pub(super) fn of_gone(what: &str, subject: &str, detail: serde_json::Value) -> Self {
        Self {
            who: "trued".to_owned(),
            what: what.to_owned(),
            subject: subject.to_owned(),
            reason: Some("the goal went with its file".to_owned()),
            detail,
        }
    }

    /// A brake began to hold, or let go by itself: its own row is gone soon after, and tells nobody why repairs stood.
    pub(super) fn of_brake(brake: &Brake) -> Self {
        let (what, reason) = if brake.holds {
            ("brake.hold", brake.reason.as_str())
        } else {
            ("brake.clear", "its cause is gone")
        };
        Self {
            who: "trued".to_owned(),
            what: what.to_owned(),
            subject: brake.name.clone(),
            reason: Some(reason.to_owned()),
            detail: serde_json::json!({ "since": brake.since }),
        }
    }

    pub(super) async fn keep(&self, tx: &mut Tx) -> Result<()> {
        within!(tx, c => sqlx::query(
            "/* audit::keep */ INSERT INTO audit (at, who, what, subject, reason, detail) \
             SELECT now, $1, $2, $3, $4, $5 FROM clock",
        )
        .bind(&self.who).bind(&self.what).bind(&self.subject).bind(&self.reason).bind(Json(&self.detail))
        .execute(c).await.map(drop))
        .doing("keeping who changes what")
    }
}

/// Keeps it, after the change.
///
/// # Errors
/// When the engine fails.
pub async fn append(db: &Database, change: &Change<'_>) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* audit::append */ INSERT INTO audit (at, who, what, subject, reason, detail) \
         SELECT now, $1, $2, $3, $4, $5 FROM clock",
    )
    .bind(change.who).bind(change.what).bind(change.subject).bind(change.reason).bind(Json(&change.detail))
    .execute(p).await.map(drop))
    .doing("keeping who changed what")
}

/// Changes that one statement looks at: whoever asks for a rare one goes on from there.
const LOOKED_AT: i64 = 20_000;

/// Which changes are asked for.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// By whom; empty: by anybody.
    pub who: String,
    /// Of what kind; empty: of any.
    pub what: String,
    /// To what; empty: to anything.
    pub subject: String,
}

/// One change that was kept.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct Kept {
    /// Its number.
    pub id: i64,
    /// When.
    pub at: Millis,
    /// Who.
    pub who: String,
    /// What.
    pub what: String,
    /// To what.
    pub subject: String,
    /// Why.
    pub reason: Option<String>,
    /// Old and new values, as JSON.
    pub detail: Option<String>,
}

/// Changes before one, latest first, at most `limit`, and the number to go on before; none: these are all.
///
/// # Errors
/// When the engine fails.
pub async fn page(
    db: &Database,
    wanted: &Wanted,
    before: Option<i64>,
    limit: i64,
) -> Result<(Vec<Kept>, Option<i64>)> {
    let doing = "reading who changed what";
    let (first, last): (Option<i64>, Option<i64>) = on!(db, p => sqlx::query_as(
        "/* audit::ends */ SELECT (SELECT min(id) FROM audit), (SELECT max(id) FROM audit)",
    )
    .fetch_one(p).await)
    .doing(doing)?;
    let (Some(first), Some(last)) = (first, last) else { return Ok((Vec::new(), None)) };
    let before = before.unwrap_or(i64::MAX).min(last + 1);
    let from = before.saturating_sub(LOOKED_AT);
    let rows: Vec<Kept> = on!(db, p => sqlx::query_as(
        "/* audit::page */ SELECT id, at, who, what, subject, reason, CAST(detail AS TEXT) AS detail FROM audit \
          WHERE id >= $1 AND id < $2 AND ($3 = '' OR who = $3) AND ($4 = '' OR what = $4) AND ($5 = '' OR subject = $5) \
          ORDER BY id DESC LIMIT $6",
    )
    .bind(from).bind(before).bind(&wanted.who).bind(&wanted.what).bind(&wanted.subject).bind(limit)
    .fetch_all(p).await)
    .doing(doing)?;
    let full = i64::try_from(rows.len()).is_ok_and(|many| many >= limit);
    let next = if full { rows.last().map_or(from, |row| row.id) } else { from };
    Ok((rows, Some(next).filter(|next| *next > first)))
}
