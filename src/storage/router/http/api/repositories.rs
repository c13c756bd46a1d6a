//! Routes that show, list and create repositories.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, StatusCode, header};
use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use trued_model::fleet::ObjectFormat;
use utoipa::ToSchema;

use super::context::Context;
use super::inputs;
use super::links::{Link, escape, full_name, split_name};
use super::placeholders::{RepositoryPlaceholders, UNKNOWN_BRANCH};
use super::reply::{self, Reply};
use super::request::{ApiRequest, DEFAULT_PAGE_SIZE, counting_range, cut_page};
use super::routes::{Action, Route};
use super::users::OwnerJson;
use super::{Caller, Effect, call, dates};
use crate::authorize::Access;
use crate::http::HttpFrontend;
use crate::service::{
    Ancestry, ContentError, ContentSession, Description, ListOrder, ListRequest, NewRepository,
    RepositoryInfo, SortKey,
};

/// The body of a creation names the repository, so it is read before the request is authorized.
/// These limit its size in bytes and its duration.
const MAX_CREATION_BYTES: usize = 16 << 10;
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn routes() -> Vec<Route> {
    let listing = |path: &str| {
        Route::new(Method::GET, path, Action::ListRepositories)
            .query(&["sort", "direction", "page", "per_page", "after"])
            .lists::<RepositoryJson>()
    };
    let creation = |path: &str| {
        Route::new(Method::POST, path, Action::CreateRepository)
            .accepts::<CreateRepository>()
            .tolerates(inputs::CREATION_DEFAULTS)
            .tolerates(inputs::FORGE_SETTINGS)
            .returns::<RepositoryJson>(201)
    };
    vec![
        listing("/orgs/{owner}/repos")
            .named("list_repositories", "List the readable repositories of an owner")
            .fixed(&[("type", "all")]),
        listing("/user/repos")
            .named("list_own_repositories", "List all repositories that a token may read")
            .fixed(&[
                ("type", "all"),
                ("visibility", "all"),
                ("affiliation", ""),
                ("since", ""),
                ("before", ""),
            ]),
        creation("/orgs/{owner}/repos").named("create_repository", "Create a repository"),
        creation("/user/repos").named("create_own_repository", "Create a repository of the user"),
        Route::read("", show)
            .named("get_repository", "Get a repository")
            .returns::<RepositoryDetailsJson>(200),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Repository)]
pub(super) struct RepositoryJson {
    id: i64,
    name: String,
    full_name: String,
    owner: OwnerJson,
    description: Option<String>,
    /// False if the router lets anonymous clients read every repository.
    private: bool,
    pub(super) url: Link,
    clone_url: String,
    /// The same as `clone_url`.
    html_url: String,
    /// Absent from an owner's list. `HEAD` if the name is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    default_branch: Option<String>,
    /// In KiB, as last measured.
    size: u64,
    created_at: String,
    /// The time of creation, until the first push.
    pushed_at: String,
    /// The same as `pushed_at`.
    updated_at: String,
    /// `sha1` or `sha256`.
    object_format: &'static str,
    mirror: bool,
    fork: bool,
    #[serde(flatten)]
    placeholders: RepositoryPlaceholders,
}

#[derive(Serialize, ToSchema)]
#[schema(as = RepositoryDetails)]
pub(super) struct RepositoryDetailsJson {
    #[serde(flatten)]
    pub(super) repository: RepositoryJson,
    /// Absent unless this is a fork of an existing repository that the client may read.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<RepositoryJson>,
    /// The most distant ancestor that the client can reach through readable parents.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<RepositoryJson>,
}

impl RepositoryDetailsJson {
    pub(super) fn new(
        request: &ApiRequest,
        info: RepositoryInfo,
        ancestry: Option<Ancestry>,
    ) -> Self {
        let describe = |mut info: RepositoryInfo| {
            info.default_branch.get_or_insert_with(|| UNKNOWN_BRANCH.into());
            RepositoryJson::new(request, info)
        };
        let (parent, source) = ancestry
            .map(|Ancestry { parent, source }| (describe(parent), describe(source)))
            .unzip();
        Self { repository: describe(info), parent, source }
    }
}

impl RepositoryJson {
    pub(super) fn new(request: &ApiRequest, info: RepositoryInfo) -> Self {
        let base_url = &request.base_url;
        let (owner, name) = split_name(&info.name);
        let url = Link::repository(base_url, &info.name);
        // `.git` is not appended, because `NAME.git` may be another repository.
        let clone_url = format!("{base_url}/{}", escape(info.name.as_bytes()));
        let created_at = info.created_at.unwrap_or(Timestamp::EPOCH);
        let pushed_at = dates::format(info.pushed_at.unwrap_or(created_at));
        Self {
            id: info.id.into(),
            name: name.to_owned(),
            owner: OwnerJson::new(base_url, owner),
            description: info.description,
            private: !request.allows_anonymous_reads,
            placeholders: RepositoryPlaceholders(url.clone()),
            url,
            html_url: clone_url.clone(),
            clone_url,
            default_branch: info.default_branch.as_ref().map(ToString::to_string),
            size: info.size.as_u64().div_ceil(1024),
            created_at: dates::format(created_at),
            updated_at: pushed_at.clone(),
            pushed_at,
            object_format: info.format.as_str(),
            mirror: info.is_mirror,
            fork: info.parent.is_some(),
            full_name: info.name,
        }
    }
}

#[derive(Deserialize, ToSchema)]
struct CreateRepository {
    name: String,
    description: Option<String>,
    /// Whether to create a first commit with a `README.md`.
    auto_init: Option<bool>,
    /// Must be false if the router allows anonymous reads, and otherwise true.
    private: Option<bool>,
    /// Must be `public` if the router allows anonymous reads, and otherwise `private`.
    visibility: Option<String>,
    /// `sha1` (the default) or `sha256`.
    #[schema(value_type = Option<String>)]
    object_format: Option<ObjectFormat>,
}

pub(super) async fn list(
    frontend: &HttpFrontend,
    caller: Caller,
    owner: String,
    request: &ApiRequest,
) -> Result<Reply, ContentError> {
    let page = request.page(DEFAULT_PAGE_SIZE)?;
    let order = list_order(request)?;
    // GitHub's schema requires the field in the user's own list.
    let unknown_branch = owner.is_empty().then(|| UNKNOWN_BRANCH.into());
    let listing = ListRequest {
        owner: Some(owner).filter(|owner| !owner.is_empty()),
        order,
        credentials: caller.credentials,
        address: caller.address,
        after: request.cursor(page)?,
        page: request.scan_range(page),
        counting_limit: counting_range(page).limit,
    };
    let list = frontend.lister.list(listing).await?;
    let (found, links) = if order == ListOrder::default() {
        request.finish_scan(page, list.found, |info| list.key.cursor(&info.name))?
    } else {
        let (found, rest) = cut_page(page, list.found);
        (found, request.page_links(page, rest, None)?)
    };
    let describe = |info| {
        RepositoryJson::new(
            request,
            RepositoryInfo { default_branch: unknown_branch.clone(), ..info },
        )
    };
    let items: Vec<_> = found.into_iter().map(describe).collect();
    reply::json(request, &caller.connection, &items, links.as_deref())
}

/// As on GitHub, times are descending by default.
fn list_order(request: &ApiRequest) -> Result<ListOrder, ContentError> {
    let invalid = |message: &str| Err(ContentError::Invalid(message.to_owned()));
    let by = match request.text("sort").as_deref() {
        None | Some("full_name") => SortKey::Name,
        Some("created") => SortKey::Created,
        Some("pushed" | "updated") => SortKey::Pushed,
        Some(_) => return invalid("sort must be full_name, created, pushed or updated"),
    };
    let is_descending = match request.text("direction").as_deref() {
        None => by != SortKey::Name,
        Some("asc") => false,
        Some("desc") => true,
        Some(_) => return invalid("direction must be asc or desc"),
    };
    let order = ListOrder { by, is_descending };
    if order != ListOrder::default() && request.has("after") {
        return invalid("after belongs to the order full_name, ascending");
    }
    Ok(order)
}

/// An empty `owner` stands for the user.
pub(super) async fn create(
    frontend: &HttpFrontend,
    caller: Caller,
    route: &Route,
    owner: &str,
    request: ApiRequest,
    body: Body,
) -> Result<Reply, ContentError> {
    let _memory = caller.connection.reserve(2 * MAX_CREATION_BYTES)?;
    let reading = axum::body::to_bytes(body, MAX_CREATION_BYTES);
    let Ok(Ok(json)) = tokio::time::timeout(CREATION_TIMEOUT, reading).await else {
        let message = format!("the body is incomplete or exceeds {MAX_CREATION_BYTES} bytes");
        return Err(ContentError::BodyTooLarge(message));
    };
    let (name, options) = parse_creation(route, &request, &json)?;
    let owner = match owner {
        "" => frontend.lister.user(caller.credentials.as_ref(), caller.address).await?,
        named => named.to_owned(),
    };
    let operation = move |session: ContentSession| async move {
        let info = session.create(options).await?;
        let created = RepositoryJson::new(&request, info);
        let reply = reply::written(StatusCode::CREATED, &session.account(), &created)?;
        Ok(reply::with_header(reply, header::LOCATION, &created.url.to_string()))
    };
    call(frontend, caller, full_name(&owner, &name), Access::Write, Effect::Writes, operation).await
}

/// Returns the name and the options of a new repository.
pub(super) fn parse_creation(
    route: &Route,
    request: &ApiRequest,
    json: &[u8],
) -> Result<(String, NewRepository), ContentError> {
    let CreateRepository { name, description, auto_init, private, visibility, object_format } =
        inputs::parse_body(&route.request, json)?;
    check_visibility(request, private, visibility.as_deref())?;
    let options = NewRepository {
        description: Description::new(description.unwrap_or_default())?,
        format: object_format.unwrap_or(ObjectFormat::Sha1),
        auto_init: auto_init.unwrap_or(false),
    };
    Ok((name, options))
}

/// Visibility belongs to the router, so a request can only repeat it.
pub(super) fn check_visibility(
    request: &ApiRequest,
    private: Option<bool>,
    visibility: Option<&str>,
) -> Result<(), ContentError> {
    let is_private = !request.allows_anonymous_reads;
    let actual = if is_private { "private" } else { "public" };
    if private.is_none_or(|wanted| wanted == is_private)
        && visibility.is_none_or(|wanted| wanted == actual)
    {
        return Ok(());
    }
    Err(ContentError::Invalid(format!(
        "every repository of this router is {actual}: omit `private` and `visibility`, or change \
         router.anonymous_reads and router.anonymous_writes"
    )))
}

async fn show(context: Context) -> Result<Reply, ContentError> {
    let info = context.session.describe().await?;
    let ancestry = context.session.ancestry(&info).await?;
    context.json(&RepositoryDetailsJson::new(&context.request, info, ancestry))
}
