//! The `git-receive-pack` advertisement: one replica's refs and the server's capabilities.
//!
//! Only refs that match the authoritative checksum are advertised. There are no `.have` lines,
//! because repositories do not share objects.

use super::deadline::QueueDeadline;
use super::snapshot::PushSnapshot;
use super::{DATABASE_BEHIND_MESSAGE, DATABASE_DOWN_MESSAGE, PushCoordinator, waiting};
use crate::request_tally::Circumstances;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use trued_db::route_leases;
use trued_git::pktline::{encode, flush};
use trued_model::checksum::RefTarget;
use trued_model::client::Client;
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::push::RefListing;
use trued_model::refusal::Refusal;
use trued_model::wire::push::{RefName, RefSelection};
use trued_runtime::telemetry::with_causes;

/// How long replicas may disagree with the database while no push is open, as happens just after
/// one ends.
const MISMATCH_GRACE: Duration = Duration::from_secs(2);
/// Interval between attempts to list refs.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Builds the advertisement. `version` is the protocol version that the client requested; v2 has
/// no push, so git uses version 0.
///
/// Replicas may have a push that the database has not yet recorded. This waits for it as the write
/// queue does, and recovers it if its router is gone, since no push could proceed before that.
pub async fn advertise(
    coordinator: &PushCoordinator,
    repository: RepositoryId,
    client: &Client,
    version: u8,
) -> Result<Bytes, Refusal> {
    let result = build_advertisement(coordinator, repository, client, version).await;
    if let Err(refusal) = &result {
        let circumstances = Circumstances::new(repository, &refusal.reason);
        coordinator.metrics.rejected_early(refusal.outcome(), circumstances);
    }
    result
}

async fn build_advertisement(
    coordinator: &PushCoordinator,
    repository: RepositoryId,
    client: &Client,
    version: u8,
) -> Result<Bytes, Refusal> {
    if let Some(reason) = coordinator.database_unavailable() {
        return Err(Refusal::unavailable(reason.to_owned()));
    }

    let selection = RefSelection::visible(coordinator.settings.hidden_refs.clone());
    let account = coordinator.memory.account(client);
    let mut deadline = QueueDeadline::new(coordinator, repository);
    let mut mismatch_since = Instant::now();
    loop {
        let snapshot = match PushSnapshot::read(coordinator, repository).await {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) => return Err(Refusal::removed()),
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "cannot route push");
                return Err(Refusal::unavailable(DATABASE_DOWN_MESSAGE.to_owned()));
            }
        };

        if snapshot.blockers.is_database_behind {
            return Err(Refusal::unavailable(DATABASE_BEHIND_MESSAGE.to_owned()));
        }
        // Fail now, because the push would be rejected after the upload.
        if let Some(reason) = snapshot.quorum_error() {
            coordinator.metrics.quorum_missed();
            return Err(Refusal::unavailable(reason));
        }

        let listed = snapshot.charged_refs(coordinator, client, &selection, Some(&account)).await;
        let listed = listed.map_err(|error| Refusal::overloaded(error.to_string()))?;
        if let Some(advertised) = listed {
            // Git reports "Everything up-to-date" from this alone, which acknowledges the refs.
            // A snapshot without leases rules out outdated routes only for its own version.
            if snapshot.has_route_leases || advertised.version != snapshot.repository.version {
                route_leases::wait_for_outdated(&coordinator.database, repository).await;
            }
            let format = snapshot.repository.object_format;
            let hidden_refs = &coordinator.settings.hidden_refs;
            return Ok(encode_advertisement(&advertised.listing, format, version, hidden_refs));
        }

        let previous = waiting::pending_push(coordinator, repository)
            .await
            .inspect_err(|error| {
                tracing::debug!(error = with_causes(error), "cannot check for an open push");
            })
            .unwrap_or_default();
        if let Some(previous) = previous {
            deadline.extend(previous.recovery_time);
            mismatch_since = Instant::now();
            if deadline.has_passed().await {
                return Err(previous.awaited.timed_out(deadline.waited()));
            }
        } else if mismatch_since.elapsed() >= MISMATCH_GRACE {
            let reason = "no reachable replica of this repository has the authoritative refs";
            return Err(Refusal::unavailable(reason.to_owned()));
        }
        tokio::time::sleep(coordinator.rng.jitter(POLL_INTERVAL)).await;
    }
}

/// Advertises an empty repository, for a push that will create it.
pub fn advertise_empty(version: u8) -> Bytes {
    let empty = RefListing { head: RefTarget::Symbolic(String::new()), refs: BTreeMap::new() };
    encode_advertisement(&empty, ObjectFormat::Sha1, version, &HiddenRefs::default())
}

fn encode_advertisement(
    listing: &RefListing,
    format: ObjectFormat,
    version: u8,
    hidden_refs: &HiddenRefs,
) -> Bytes {
    let mut text = BytesMut::new();
    encode(&mut text, b"# service=git-receive-pack\n");
    flush(&mut text);
    if version == 1 {
        encode(&mut text, b"version 1\n");
    }

    // The first line carries the capabilities. Without refs, a placeholder does.
    let mut capability_list = Some(server_capabilities(format));
    for (name, oid) in resolved_refs(listing).filter(|(name, _)| !hidden_refs.hides(&name.0)) {
        encode_ref(&mut text, &oid, &name.0, capability_list.take());
    }
    if let Some(capability_list) = capability_list {
        encode_ref(
            &mut text,
            &"0".repeat(format.hex_len()),
            b"capabilities^{}",
            Some(capability_list),
        );
    }
    flush(&mut text);
    text.freeze()
}

fn server_capabilities(format: ObjectFormat) -> String {
    format!(
        "report-status report-status-v2 delete-refs side-band-64k quiet atomic ofs-delta \
         push-options object-format={format} agent=trued/{}",
        env!("CARGO_PKG_VERSION")
    )
}

/// Returns refs with their resolved object IDs, omitting dangling symbolic refs.
fn resolved_refs(listing: &RefListing) -> impl Iterator<Item = (&RefName, String)> {
    listing.refs.iter().filter_map(|(name, target)| match target {
        RefTarget::Object(oid) => Some((name, oid.clone())),
        RefTarget::Symbolic(_) => match listing.get(&listing.resolve(name)?) {
            Some(RefTarget::Object(oid)) => Some((name, oid.clone())),
            _ => None,
        },
    })
}

fn encode_ref(out: &mut BytesMut, oid: &str, name: &[u8], capability_list: Option<String>) {
    let mut line = BytesMut::from(oid.as_bytes());
    line.extend_from_slice(b" ");
    line.extend_from_slice(name);
    if let Some(capability_list) = capability_list {
        line.extend_from_slice(b"\0 ");
        line.extend_from_slice(capability_list.as_bytes());
    }
    line.extend_from_slice(b"\n");
    encode(out, &line);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(text: &str) -> RefListing {
        RefListing::parse(text.as_bytes(), ObjectFormat::Sha1).unwrap()
    }

    fn oid(digit: &str) -> String {
        digit.repeat(40)
    }

    #[test]
    fn advertises_resolved_refs() {
        let text = format!(
            "HEAD ref:refs/heads/main\n{} refs/heads/main\nref:refs/heads/main refs/heads/same\n\
             ref:refs/heads/gone refs/heads/x\n",
            oid("a")
        );
        let advertised =
            encode_advertisement(&listing(&text), ObjectFormat::Sha1, 0, &HiddenRefs::default());
        let advertised = String::from_utf8(advertised.to_vec()).unwrap();
        assert!(advertised.starts_with("001f# service=git-receive-pack\n0000"), "{advertised}");
        assert!(
            advertised.contains(&format!("{} refs/heads/main\0 report-status", oid("a"))),
            "{advertised}"
        );
        assert!(advertised.contains(&format!("{} refs/heads/same\n", oid("a"))), "{advertised}");
        assert!(
            !advertised.contains("refs/heads/x")
                && !advertised.contains("HEAD")
                && advertised.ends_with("0000"),
            "{advertised}"
        );
    }

    #[test]
    fn empty_repository_advertises_capabilities() {
        let advertised = encode_advertisement(
            &listing("HEAD ref:refs/heads/main\n"),
            ObjectFormat::Sha1,
            1,
            &HiddenRefs::default(),
        );
        let advertised = String::from_utf8(advertised.to_vec()).unwrap();
        assert!(advertised.contains("000eversion 1\n"), "{advertised}");
        assert!(
            advertised.contains(&format!("{} capabilities^{{}}\0 report-status", oid("0"))),
            "{advertised}"
        );
        assert!(advertised.contains("object-format=sha1"));
    }
}
