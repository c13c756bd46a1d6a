//! The route that reads an annotated tag.

use serde::Serialize;
use trued_model::wire::content::{Answer, ContentQuery, ObjectKind, ObjectQuery, Tag};
use utoipa::ToSchema;

use super::commits::Person;
use super::context::Context;
use super::errors::unexpected_answer;
use super::links::Link;
use super::placeholders::NodePlaceholders;
use super::reply::Reply;
use super::routes::Route;
use crate::service::ContentError;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::read("/git/tags/{tag_sha}", show)
            .named("get_tag", "Get an annotated tag")
            .returns::<GitTag>(200),
    ]
}

#[derive(Serialize, ToSchema)]
struct GitTag {
    sha: String,
    url: Link,
    #[serde(rename = "tag")]
    name: String,
    /// Empty and dated 1970 if the tag names nobody.
    tagger: Person,
    message: String,
    object: TargetObject,
    #[serde(flatten)]
    placeholders: NodePlaceholders,
}

/// The object that a ref or a tag points to.
#[derive(Serialize, ToSchema)]
pub(super) struct TargetObject {
    /// `commit`, `tag`, `tree` or `blob`. A ref has `commit` for anything but an annotated tag.
    #[serde(rename = "type")]
    kind: &'static str,
    sha: String,
    url: Link,
}

impl TargetObject {
    pub(super) fn new(repository: &Link, kind: ObjectKind, sha: String) -> Self {
        let (kind, route) = match kind {
            ObjectKind::Blob => ("blob", "git/blobs"),
            ObjectKind::Tree => ("tree", "git/trees"),
            ObjectKind::Commit => ("commit", "git/commits"),
            ObjectKind::Tag => ("tag", "git/tags"),
        };
        Self { kind, url: repository.join(route, &sha), sha }
    }
}

async fn show(context: Context) -> Result<Reply, ContentError> {
    let query = ContentQuery::Objects(ObjectQuery::Tag { tag: context.argument() });
    let Answer::Tag(tag) = context.ask(query).await? else {
        return Err(unexpected_answer());
    };
    let Tag { id, name, tagger, message, target, target_kind } = *tag;
    let url = context.url.join("git/tags", &id);
    context.json(&GitTag {
        sha: id,
        placeholders: NodePlaceholders(url.clone()),
        url,
        name,
        tagger: tagger.into(),
        message,
        object: TargetObject::new(&context.url, target_kind, target),
    })
}
