//! Operations that list, set and unset temporary quota overrides. Controllers send them to agents.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::expiry::format_timestamp;
use crate::lookup::find_repository;
use crate::state::Admin;
use crate::validate::{positive_duration, reason};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, QuotaList, QuotaOverrideDetails, SetQuotaRequest, UnsetQuotaRequest,
};
use trued_db::quota_overrides::{self, QuotaOverrideRow};
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_model::traffic::{Account, Dimension, QuotaOverride, QuotaShares};
use trued_runtime::listener::ClientAddress;

const MAX_DURATION: Duration = Duration::from_hours(30 * 24);

/// Lists the default quotas and the current overrides.
pub async fn list(admin: &Admin) -> Result<QuotaList, AdminError> {
    let rows = quota_overrides::current(&admin.db).await?;
    let repository_id = |row: &QuotaOverrideRow| match row.quota.account {
        Account::Repository(id) => Some(id),
        Account::User(_) | Account::Address(_) => None,
    };
    let ids: Vec<_> = rows.iter().filter_map(repository_id).collect();
    let found = trued_db::repositories::display_names(&admin.db, &ids).await?;
    let mut names: BTreeMap<_, _> =
        found.into_iter().map(|(id, name)| (Account::Repository(id), name)).collect();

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
    let Some(lifetime) = positive_duration(for_ms, MAX_DURATION) else {
        return Err(AdminError::bad_request(
            "a quota override must last more than 0s and at most 30 days",
        ));
    };

    let (account, name) = resolve(admin, dimension, &request.name).await?;
    quota_overrides::check_limit(&admin.db, &account).await?;
    let expires_at = admin.db.now().await? + lifetime;
    let end = format_timestamp(expires_at);

    let describe = |verb| format!("the quota of {dimension} {name} {verb} {percent}% until {end}");
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = describe("would be");
    let write = async {
        let detail = json!({ "dimension": dimension, "percent": percent, "until": expires_at });
        let db = change.audited("quota.set", &name, detail);
        let quota = QuotaOverride { account, percent, expires_at };
        quota_overrides::set(&db, &quota, &operator.name, reason).await?;
        Ok(changed(describe("is")))
    };
    change.apply(preview, write).await
}

/// Removes an override. Idempotent.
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
        return Ok(unchanged(message));
    };

    let percent = QuotaShares::DEFAULT.of(&account);
    let describe =
        |verb| format!("the quota of {dimension} {name} {verb} the default of {percent}% again");
    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let preview = describe("would be");
    let write = async {
        let detail = json!({ "dimension": dimension, "was": row.quota.percent });
        let db = change.audited("quota.unset", &name, detail);
        if !quota_overrides::unset(&db, &account).await? {
            return Ok(unchanged(format!("{dimension} {name} has no quota override")));
        }
        Ok(changed(describe("is")))
    };
    change.apply(preview, write).await
}

/// Returns the account that agents charge for `name`, and its name for display.
async fn resolve(
    admin: &Admin,
    dimension: Dimension,
    name: &str,
) -> Result<(Account, String), AdminError> {
    let account = match dimension {
        Dimension::Repository => {
            let repository = find_repository(admin, name).await?;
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
