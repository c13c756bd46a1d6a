//! Routes with which clients start: the API root, the authenticated user and owners.
//!
//! There are no accounts, so nearly everything about a user or an owner derives from its name.

use axum::http::Method;
use serde::Serialize;
use trued_runtime::memory::Account;
use utoipa::ToSchema;

use super::Caller;
use super::links::Link;
use super::placeholders::{
    OrganizationPlaceholders, OwnerPlaceholders, RootPlaceholders, UserPlaceholders,
};
use super::reply::{self, Reply};
use super::request::ApiRequest;
use super::routes::{Action, Route};
use crate::http::HttpFrontend;
use crate::service::ContentError;

/// JavaScript's numbers are exact up to 53 bits.
const ID_BYTES: usize = 6;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/", Action::ShowRoot)
            .named("get_api_root", "Get the URL templates of the API")
            .returns::<RootPlaceholders>(200),
        Route::new(Method::GET, "/user", Action::ShowUser)
            .named("get_user", "Get the authenticated user")
            .returns::<UserJson>(200),
        Route::new(Method::GET, "/orgs/{owner}", Action::ShowOwner)
            .named("get_owner", "Get the URLs and the disk usage of an owner")
            .returns::<OrganizationJson>(200),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Owner)]
pub(super) struct OwnerJson {
    login: String,
    /// A short hash of `login`. Do not base access on it.
    id: u64,
    /// `User` for the authenticated user, and otherwise `Organization`.
    #[serde(rename = "type")]
    kind: &'static str,
    url: Link,
    #[serde(flatten)]
    placeholders: OwnerPlaceholders,
}

impl OwnerJson {
    pub(super) fn new(base_url: &str, login: &str) -> Self {
        let url = Link::owner(base_url, login);
        let hash = blake3::hash(login.as_bytes());
        Self {
            login: login.to_owned(),
            id: hash.as_bytes()[..ID_BYTES]
                .iter()
                .fold(0_u64, |id, byte| (id << 8) | u64::from(*byte)),
            kind: "Organization",
            placeholders: OwnerPlaceholders(url.clone()),
            url,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = User)]
struct UserJson {
    #[serde(flatten)]
    owner: OwnerJson,
    #[serde(flatten)]
    placeholders: UserPlaceholders,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Organization)]
struct OrganizationJson {
    #[serde(flatten)]
    owner: OwnerJson,
    /// In KiB, as a storage limit counts it. Only for an admin of the owner's repositories.
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_usage: Option<u64>,
    #[serde(flatten)]
    placeholders: OrganizationPlaceholders,
}

pub(super) fn show_root(request: &ApiRequest, connection: &Account) -> Result<Reply, ContentError> {
    reply::json(request, connection, &RootPlaceholders(Link::root(&request.base_url)), None)
}

pub(super) async fn show_user(
    frontend: &HttpFrontend,
    caller: Caller,
    request: &ApiRequest,
) -> Result<Reply, ContentError> {
    let login = frontend.lister.user(caller.credentials.as_ref(), caller.address).await?;
    let owner = OwnerJson { kind: "User", ..OwnerJson::new(&request.base_url, &login) };
    let placeholders = UserPlaceholders(owner.url.clone());
    reply::json(request, &caller.connection, &UserJson { owner, placeholders }, None)
}

/// For anyone but an admin of the owner, this repeats the name and needs no credentials.
pub(super) async fn show_owner(
    frontend: &HttpFrontend,
    caller: Caller,
    name: &str,
    request: &ApiRequest,
) -> Result<Reply, ContentError> {
    let usage = match &caller.credentials {
        Some(credentials) => frontend.lister.usage(name, credentials, caller.address).await?,
        None => None,
    };
    let disk_usage = usage.map(|bytes| bytes.as_u64().div_ceil(1024));
    let owner = OwnerJson::new(&request.base_url, name);
    let placeholders = OrganizationPlaceholders(owner.url.clone());
    let organization = OrganizationJson { owner, disk_usage, placeholders };
    reply::json(request, &caller.connection, &organization, None)
}
