//! Routes that show, list, create and delete repositories.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, StatusCode, header};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::Page;
use trued_runtime::memory::Account;
use utoipa::ToSchema;

use super::context::{Context, parse_json};
use super::links::{Link, escape, owner_url, split_name};
use super::reply::{self, Reply};
use super::request::{ApiRequest, DEFAULT_PAGE_SIZE, MAX_COUNTED, Rest, asks_for_count};
use super::routes::{Action, Payload, REPOSITORY_PATH, Route, full_name};
use super::{Caller, call, dates, preconditions};
use crate::authorize::Access;
use crate::http::HttpFrontend;
use crate::service::{ContentError, ContentSession, ListRequest, NewRepository, RepositoryInfo};

/// The body of a creation names the repository, so it is read before the request is authorized.
/// These limit its size in bytes and its duration.
const MAX_CREATION_BYTES: usize = 16 << 10;
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn routes() -> Vec<Route> {
    let deletion = Action::Repository(Access::Admin, |context| Box::pin(delete(context)));
    vec![
        Route::new(Method::GET, "/orgs/{owner}", Action::ShowOwner)
            .named("get_owner", "Get the URLs for an owner, whether or not it has repositories")
            .returns::<OwnerJson>(200),
        Route::new(Method::GET, "/orgs/{owner}/repos", Action::ListRepositories)
            .named("list_repositories", "List the readable repositories of an owner")
            .query(&["page", "per_page", "after"])
            .lists::<RepositoryJson>(),
        Route::new(Method::POST, "/orgs/{owner}/repos", Action::CreateRepository)
            .named("create_repository", "Create a repository")
            .accepts::<CreateRepository>()
            .returns::<RepositoryJson>(201),
        Route::read("", |context| Box::pin(show(context)))
            .named("get_repository", "Get a repository")
            .returns::<RepositoryDetailsJson>(200),
        Route::new(Method::DELETE, REPOSITORY_PATH, deletion)
            .named("delete_repository", "Delete a repository")
            .responds(204, Payload::Empty),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Owner)]
struct OwnerJson {
    login: String,
    #[serde(rename = "type")]
    kind: &'static str,
    url: String,
    repos_url: String,
}

impl OwnerJson {
    fn new(base_url: &str, owner: &str) -> Self {
        let url = owner_url(base_url, owner);
        let repos_url = format!("{url}/repos");
        Self { login: owner.to_owned(), kind: "Organization", url, repos_url }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = Repository)]
pub(super) struct RepositoryJson {
    id: i64,
    name: String,
    full_name: String,
    owner: OwnerJson,
    /// False if the router lets anonymous clients read every repository.
    private: bool,
    pub(super) url: Link,
    clone_url: String,
    /// May be absent from a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    default_branch: Option<String>,
    /// In KiB, as last measured.
    size: u64,
    created_at: Option<String>,
    pushed_at: Option<String>,
    /// `sha1` or `sha256`.
    object_format: &'static str,
    mirror: bool,
    fork: bool,
}

#[derive(Serialize, ToSchema)]
#[schema(as = RepositoryDetails)]
pub(super) struct RepositoryDetailsJson {
    #[serde(flatten)]
    pub(super) repository: RepositoryJson,
    /// Absent unless this is a fork of an existing repository that the client may read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) parent: Option<RepositoryJson>,
}

impl RepositoryJson {
    pub(super) fn new(request: &ApiRequest, info: RepositoryInfo) -> Self {
        let base_url = &request.base_url;
        let (owner, name) = split_name(&info.name);
        Self {
            id: info.id.into(),
            name: name.to_owned(),
            owner: OwnerJson::new(base_url, owner),
            private: !request.allows_anonymous_reads,
            url: Link::repository(base_url, &info.name),
            // `.git` is not appended, because `NAME.git` may be another repository.
            clone_url: format!("{base_url}/{}", escape(info.name.as_bytes())),
            default_branch: info.default_branch.as_ref().map(ToString::to_string),
            size: info.size.as_u64().div_ceil(1024),
            created_at: info.created_at.map(dates::format),
            pushed_at: info.pushed_at.map(dates::format),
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
    /// Whether to create a first commit with a `README.md`.
    auto_init: Option<bool>,
    /// True is refused if the router allows anonymous reads. It changes nobody's access.
    private: Option<bool>,
    /// `sha1` (the default) or `sha256`.
    #[schema(value_type = Option<String>)]
    object_format: Option<ObjectFormat>,
}

/// Repeats the name and looks nothing up, so it needs no credentials.
pub(super) fn show_owner(
    owner: &str,
    request: &ApiRequest,
    connection: &Account,
) -> Result<Reply, ContentError> {
    reply::json(request, connection, &OwnerJson::new(&request.base_url, owner), None)
}

pub(super) async fn list(
    frontend: &HttpFrontend,
    caller: Caller,
    owner: String,
    request: &ApiRequest,
) -> Result<Reply, ContentError> {
    let page = request.page(DEFAULT_PAGE_SIZE)?;
    let after = request.text("after");
    let is_counting = after.is_none() && asks_for_count(page);
    let listing = ListRequest {
        owner,
        credentials: caller.credentials,
        address: caller.address,
        after,
        page: if is_counting { Page { skip: 0, limit: MAX_COUNTED } } else { page },
    };
    let mut found = Box::pin(frontend.lister.list(listing)).await?;
    let total = found.next.is_none().then_some(found.items.len());
    let rest = Rest::new(total.is_none_or(|total| total > page.limit), total);
    found.items.truncate(page.limit);
    let links = request.page_links(page, rest, found.items.last().map(|info| info.name.as_str()));
    let items: Vec<_> =
        found.items.into_iter().map(|info| RepositoryJson::new(request, info)).collect();
    reply::json(request, &caller.connection, &items, links.as_deref())
}

pub(super) async fn create(
    frontend: &HttpFrontend,
    caller: Caller,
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
    let (name, options) = parse_creation(&request, &json)?;
    let operation = move |session: ContentSession| async move {
        let info = Box::pin(session.create(options)).await?;
        let created = RepositoryJson::new(&request, info);
        let reply = reply::written(StatusCode::CREATED, &session.account(), &created)?;
        Ok(reply::with_header(reply, header::LOCATION, &created.url.to_string()))
    };
    call(frontend, caller, full_name(owner, &name), Access::Write, true, operation).await
}

/// Returns the name and the options of a new repository.
pub(super) fn parse_creation(
    request: &ApiRequest,
    json: &[u8],
) -> Result<(String, NewRepository), ContentError> {
    preconditions::check_query(request, &[])?;
    preconditions::check_body(json, false)?;
    let CreateRepository { name, auto_init, private, object_format } = parse_json(json)?;
    if private == Some(true) && request.allows_anonymous_reads {
        let message = "cannot create a private repository: this router lets anonymous clients read \
            every repository; omit `private`, or turn off router.anonymous_reads and \
            router.anonymous_writes";
        return Err(ContentError::Invalid(message.to_owned()));
    }
    let options = NewRepository {
        format: object_format.unwrap_or(ObjectFormat::Sha1),
        auto_init: auto_init.unwrap_or(false),
    };
    Ok((name, options))
}

async fn show(context: Context) -> Result<Reply, ContentError> {
    let info = Box::pin(context.session.describe()).await?;
    let parent = Box::pin(context.session.readable_parent(&info)).await?;
    context.json(&RepositoryDetailsJson {
        repository: RepositoryJson::new(&context.request, info),
        parent: parent.map(|parent| RepositoryJson::new(&context.request, parent)),
    })
}

async fn delete(context: Context) -> Result<Reply, ContentError> {
    // Refuses preconditions.
    context.body::<IgnoredAny>().await?;
    Box::pin(context.session.remove()).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
