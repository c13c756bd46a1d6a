//! Routes that download a commit as an archive.
//!
//! Clients expect a redirect, so each route redirects to itself, with the commit's ID.

use axum::http::{StatusCode, header};
use trued_model::wire::content::{Answer, ArchiveFormat, ContentQuery, GitBytes, ObjectQuery};

use super::context::Context;
use super::errors::unexpected_answer;
use super::reply::{self, BINARY_TYPE, Reply};
use super::routes::{Payload, Route};
use crate::service::ContentError;

/// Keeps the name of the top directory within what file systems allow.
const MAX_STEM_CHARS: usize = 200;

struct Kind {
    format: ArchiveFormat,
    route: &'static str,
    extension: &'static str,
    content_type: &'static str,
}

const TAR: Kind = Kind {
    format: ArchiveFormat::TarGz,
    route: "tarball",
    extension: "tar.gz",
    content_type: "application/x-gzip",
};
const ZIP: Kind = Kind {
    format: ArchiveFormat::Zip,
    route: "zipball",
    extension: "zip",
    content_type: "application/zip",
};

pub(super) fn routes() -> Vec<Route> {
    let describe = |route: Route, kind: &Kind| {
        let route = route.query(&["download"]).responds(302, Payload::Empty);
        // Generators of clients know no other binary type, and would parse an archive as an error.
        route
            .responds(200, Payload::Bytes(kind.content_type))
            .responds(200, Payload::Bytes(BINARY_TYPE))
    };
    let tar = |path: &str| describe(Route::read(path, |context| show(context, &TAR)), &TAR);
    let zip = |path: &str| describe(Route::read(path, |context| show(context, &ZIP)), &ZIP);
    vec![
        tar("/tarball").named("get_default_tarball", "Download the default branch as tar.gz"),
        tar("/tarball/{ref}").named("get_tarball", "Download a revision as tar.gz"),
        zip("/zipball").named("get_default_zipball", "Download the default branch as zip"),
        zip("/zipball/{ref}").named("get_zipball", "Download a revision as zip"),
    ]
}

async fn show(context: Context, kind: &'static Kind) -> Result<Reply, ContentError> {
    let name = context.argument();
    let name = if name.0.is_empty() { GitBytes::from("HEAD") } else { name };
    if !context.request.flag("download")? {
        let commit = context.commit(name).await?;
        let url = context.url.join(kind.route, commit.id).with_query(Some("download=1".into()));
        let redirect = reply::empty(StatusCode::FOUND);
        let redirect = reply::with_header(redirect, header::CONTENT_LENGTH, "0");
        return Ok(reply::with_header(redirect, header::LOCATION, &url.to_string()));
    }

    let stem = stem(context.session.name());
    let query = ObjectQuery::Archive { commit: name, format: kind.format, stem: stem.clone() };
    let (Answer::Archive { commit, may_vary }, data) =
        context.open(ContentQuery::Objects(query)).await?
    else {
        return Err(unexpected_answer());
    };
    let extension = kind.extension;
    let disposition = format!("attachment; filename=\"{stem}-{commit:.7}.{extension}\"");
    let wants_binary = context.request.header_items(header::ACCEPT).eq([BINARY_TYPE]);
    let content_type = if wants_binary { BINARY_TYPE } else { kind.content_type };
    let archive = reply::streamed(content_type, None, data);
    let archive = reply::with_header(archive, header::CONTENT_DISPOSITION, &disposition);
    if may_vary {
        return Ok(archive);
    }
    // Weak, because versions of git compress differently.
    Ok(reply::conditional(&context.request, &format!("W/\"{commit}.{extension}\""), archive))
}

/// Turns a repository's name into a file name that is safe in a header and on a command line.
pub(super) fn stem(name: &str) -> String {
    let safe = |(index, character): (usize, char)| match character {
        _ if character.is_ascii_alphanumeric() => character,
        '/' | '-' if index > 0 => '-',
        '.' if index > 0 => '.',
        _ => '_',
    };
    name.chars().take(MAX_STEM_CHARS).enumerate().map(safe).collect()
}
