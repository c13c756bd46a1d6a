//! Operation that compares a streamed ref list with a repository by checksum. Nothing is stored.
//! It fails if the repository is down.

use crate::error::AdminError;
use crate::state::Admin;
use futures::StreamExt as _;
use trued_api_types::{CompareQuery, CompareResponse};
use trued_db::storage::repositories;
use trued_model::checksum::{Checksum, ChecksumBuilder, ChecksumKey, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::push::RefUpdateError;
use trued_runtime::body::ByteStream;

/// Maximum length in bytes of a line (a ref name and its target).
const MAX_LINE_BYTES: usize = 16 * 1024;

/// Compares a streamed ref list with a repository. `body` is HEAD and the refs in the `model::wire`
/// format.
pub async fn compare(
    admin: &Admin,
    name: String,
    query: CompareQuery,
    body: ByteStream,
) -> Result<CompareResponse, AdminError> {
    // Read the whole body first. Responding early closes the connection that the client reuses for
    // its next request.
    let checksum = checksum_ref_list(&admin.checksum_key, query.object_format, body).await?;
    let Some(repository) = repositories::by_name(&admin.db, &name).await? else {
        return Ok(CompareResponse::default());
    };
    let object_format = Some(repository.object_format);
    let same =
        repository.object_format == query.object_format && repository.checksum == Some(checksum);
    // The database keeps the checksum even when every replica is gone, so one must answer.
    let is_empty = match admin.storage.is_empty(repository.id).await {
        Err(RefUpdateError::NoAuthoritativeReplica) => {
            return Err(AdminError::refused(format!(
                "no replica serves {name}: see `trued why {name}`, or restore it with \
                 `trued backup restore {name} --in-place`"
            )));
        }
        result => result? && !same,
    };
    Ok(CompareResponse { exists: true, same, is_empty, object_format })
}

async fn checksum_ref_list(
    key: &ChecksumKey,
    format: ObjectFormat,
    mut chunks: ByteStream,
) -> Result<Checksum, AdminError> {
    let mut builder = ChecksumBuilder::new(key, format);
    let mut line: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| {
            AdminError::bad_request(format!("cannot read the ref list: {error}"))
        })?;
        for byte in chunk {
            if byte == b'\n' {
                add_line(&mut builder, &line)?;
                line.clear();
            } else if line.len() < MAX_LINE_BYTES {
                line.push(byte);
            } else {
                return Err(AdminError::bad_request("a line of the ref list is too long"));
            }
        }
    }
    if line.is_empty() {
        Ok(builder.finish())
    } else {
        Err(AdminError::bad_request("the ref list ends in the middle of a line"))
    }
}

fn add_line(builder: &mut ChecksumBuilder, line: &[u8]) -> Result<(), AdminError> {
    let malformed = || AdminError::bad_request("a line of the ref list is malformed");
    if let Some(head) = line.strip_prefix(b"HEAD ") {
        builder.add_head(&parse_target(head).ok_or_else(malformed)?);
        return Ok(());
    }
    let space = line.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
    let target = parse_target(&line[..space]).ok_or_else(malformed)?;
    let name = &line[space + 1..];
    builder.add_ref(name, &target);
    Ok(())
}

fn parse_target(text: &[u8]) -> Option<RefTarget> {
    let text = std::str::from_utf8(text).ok()?;
    Some(match text.strip_prefix("ref:") {
        Some(to) => RefTarget::Symbolic(to.to_owned()),
        None => RefTarget::Object(text.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(bytes: impl Into<bytes::Bytes>) -> ByteStream {
        futures::stream::iter([Ok(bytes.into())]).boxed()
    }

    #[tokio::test]
    async fn streamed_checksum_matches_agent_checksum() {
        let key = ChecksumKey { id: 1, secret: [9; 32] };
        let oid = "ab".repeat(20);
        let mut builder = ChecksumBuilder::new(&key, ObjectFormat::Sha1);
        builder.add_head(&RefTarget::Symbolic("refs/heads/main".into()));
        builder.add_ref(b"refs/heads/\xff odd", &RefTarget::Object(oid.clone()));
        builder.add_ref(b"refs/x", &RefTarget::Symbolic("refs/heads/main".into()));
        let mut text = format!("HEAD ref:refs/heads/main\n{oid} refs/heads/").into_bytes();
        text.extend_from_slice(b"\xff odd\nref:refs/heads/main refs/x\n");
        let found = checksum_ref_list(&key, ObjectFormat::Sha1, stream(text)).await.unwrap();
        assert_eq!(found, builder.finish());
        assert!(checksum_ref_list(&key, ObjectFormat::Sha1, stream("HEAD x")).await.is_err());
    }
}
