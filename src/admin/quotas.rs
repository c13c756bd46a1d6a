//! Operations that list, set and unset temporary quota overrides. Controllers send them to agents.

use super::error::{AdminError, reason};
use super::fileservers::with_audit;
use super::overrides::format_timestamp;
use super::repositories;
use super::state::Admin;
use serde_json::json;
use std::collections::BTreeMap;
use trued_api_types::{
    ChangeResponse, QuotaList, QuotaOverrideDetails, SetQuotaRequest, UnsetQuotaRequest,
};
use trued_db::quota_overrides::{self, QuotaOverrideRow};
use trued_model::DurationMs;
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_model::traffic::{Account, Dimension, QuotaOverride, QuotaShares};
use trued_runtime::listener::ClientAddress;

/// Longest duration of an override: 30 days.
const MAX_DURATION: DurationMs = 30 * 24 * 60 * 60 * 1_000;

/// Lists the default quotas and the current overrides.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin) -> Result<QuotaList, AdminError> {
    let rows = quota_overrides::current(&admin.db).await?;
    let repository_id = |row: &QuotaOverrideRow| match row.quota.account {
        Account::Repository(id) => Some(id),
        Account::User(_) | Account::Address(_) => None,
    };
    let ids: Vec<_> = rows.iter().filter_map(repository_id).collect();
    let found = trued_db::repositories::by_ids(&admin.db, &ids).await?;
    let mut names: BTreeMap<_, _> =
        found.into_iter().map(|row| (Account::Repository(row.id), row.name)).collect();
    let details = |QuotaOverrideRow { quota, set_by, reason }| QuotaOverrideDetails {
        dimension: quota.account.dimension(),
        name: names.remove(&quota.account).unwrap_or_else(|| quota.account.name()),
        percent: quota.percent,
        expires_at: quota.expires_at,
        set_by,
        reason,
    };
    let overrides = rows.into_iter().map(details).collect();
    Ok(QuotaList { now: admin.db.now().await?, defaults: QuotaShares::DEFAULT, overrides })
}

/// Creates or replaces an override.
///
/// # Errors
/// Fails if the request is invalid, the repository does not exist or there are too many overrides,
/// or on a database error.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    request: SetQuotaRequest,
) -> Result<ChangeResponse, AdminError> {
    let SetQuotaRequest { dimension, percent, for_ms, .. } = request;
    let reason = reason(&request.reason)?;
    if percent > 100 {
        return Err(AdminError::bad_request(format!("a quota is 0 to 100%, not {percent}%")));
    }
    if !(1..=MAX_DURATION).contains(&for_ms) {
        return Err(AdminError::bad_request(
            "a quota override must last more than 0s and at most 30 days",
        ));
    }
    let (account, name) = resolve(admin, dimension, &request.name).await?;
    let expires_at = admin.db.now().await? + for_ms;
    let verb = if request.dry_run { "would be" } else { "is" };
    let end = format_timestamp(expires_at);
    let message = format!("the quota of {dimension} {name} {verb} {percent}% until {end}");
    if !request.dry_run {
        let detail = json!({ "dimension": dimension, "percent": percent, "until": expires_at });
        let db = with_audit(admin, &operator, "quota.set", &name, Some(reason), detail);
        let quota = QuotaOverride { account, percent, expires_at };
        quota_overrides::set(&db, &quota, &operator.name, reason).await?;
    }
    Ok(ChangeResponse { message, changed: !request.dry_run })
}

/// Removes an override. Idempotent.
///
/// # Errors
/// Fails if the name is invalid or the repository does not exist, or on a database error.
pub async fn unset(
    admin: &Admin,
    operator: Operator,
    request: UnsetQuotaRequest,
) -> Result<ChangeResponse, AdminError> {
    let UnsetQuotaRequest { dimension, name, reason, dry_run } = request;
    let (account, name) = resolve(admin, dimension, &name).await?;
    let rows = quota_overrides::current(&admin.db).await?;
    let Some(row) = rows.into_iter().find(|row| row.quota.account == account) else {
        let message = format!("{dimension} {name} has no quota override");
        return Ok(ChangeResponse { message, changed: false });
    };
    let verb = if dry_run { "would be" } else { "is" };
    let percent = QuotaShares::DEFAULT.of(&account);
    let message = format!("the quota of {dimension} {name} {verb} the default of {percent}% again");
    if !dry_run {
        let detail = json!({ "dimension": dimension, "was": row.quota.percent });
        let db = with_audit(admin, &operator, "quota.unset", &name, reason.as_deref(), detail);
        quota_overrides::unset(&db, &account).await?;
    }
    Ok(ChangeResponse { message, changed: !dry_run })
}

/// Returns the account that agents charge for `name`, and its name for display.
async fn resolve(
    admin: &Admin,
    dimension: Dimension,
    name: &str,
) -> Result<(Account, String), AdminError> {
    let account = match dimension {
        Dimension::Repository => {
            let repository = repositories::find(admin, name).await?;
            return Ok((Account::Repository(repository.id), repository.name));
        }
        Dimension::User => {
            // Routers truncate user names, so an override of the full name would never match.
            let user = Client::new(name, Client::default().address).user;
            if user.is_empty() {
                return Err(AdminError::bad_request("the user name must not be empty"));
            }
            Account::User(user)
        }
        Dimension::Address => {
            let address = name.parse().map_err(|_| {
                AdminError::bad_request(format!("{name:?} is not an IP address"))
                    .hint("give one address without a prefix length; IPv6 stands for its /64")
            })?;
            Account::Address(ClientAddress(address).network())
        }
    };
    let name = account.name();
    Ok((account, name))
}
