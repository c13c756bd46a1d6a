//! Produces capabilities and ref listings in the agent, and starts git for those that it declines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trued_git::ResourceUsage;
use trued_model::ByteSize;
use trued_model::wire::read::GitFailure;
use trued_runtime::memory::MemoryBudget;

use super::Producer;
use crate::disk;
use crate::read::upload_pack::body::RequestBody;
use crate::read::upload_pack::listing::{Capabilities, Listing};
use crate::read::upload_pack::request::Version;
use crate::read::upload_pack::{Exchange, ref_check_failure};
use crate::replica::pins::PackPin;
use crate::replica::ref_check;

/// Bytes of a listing that are added to the spool at a time.
const CHUNK_SIZE: usize = 64 * 1024;
/// Estimated CPU time to read one loose ref, or to write one KiB of a listing. The elapsed time
/// would charge clients for a slow disk.
pub(super) const CPU_PER_UNIT: Duration = Duration::from_micros(10);

impl Producer {
    /// Answers a request for capabilities or refs.
    pub(in crate::read::upload_pack) async fn list(mut self, body: RequestBody, pin: PackPin) {
        let request = body.is_complete().then(|| body.head.clone());
        let shutdown = self.server.tasks.token();
        // A blocking call cannot be cancelled, so it keeps the permit even if the client leaves.
        let Some(answered) = shutdown.run_until_cancelled(self.answer(request)).await else {
            return;
        };
        match answered {
            Ok(true) => self.finish(Ok(())).await,
            Ok(false) => self.run_git(body, pin).await,
            Err(failure) => self.finish(Err(failure)).await,
        }
    }

    /// Writes the response to the spool. Returns `false` if git must do that. `request` is the
    /// request body, if it was buffered completely.
    async fn answer(&mut self, request: Option<Bytes>) -> Result<bool, GitFailure> {
        let capabilities = Capabilities {
            git_version: self.server.store.git.version().to_owned(),
            format: self.source.format,
            allows_filters: !self.options.filters.is_empty(),
        };
        let listing = match (self.exchange, self.options.version()) {
            (Exchange::Advertisement, Version::Two) => {
                self.charge(ResourceUsage::default());
                self.spool.append(capabilities.advertisement().into()).await;
                return Ok(true);
            }
            (Exchange::Advertisement, Version::ZeroOrOne) => {
                Some(Listing::advertisement(self.options.protocol))
            }
            (Exchange::Service, Version::Two) => {
                request.and_then(|request| Listing::parse(&request, capabilities.format))
            }
            (Exchange::Service, Version::ZeroOrOne) => None,
        };
        let Some(listing) = listing else { return Ok(false) };
        let Some(response) = self.read_listing(listing, capabilities).await? else {
            return Ok(false);
        };

        let timeout = self.send_timeout();
        for chunk in response.chunks(CHUNK_SIZE) {
            // Copy, because a cached block must not stay charged to this client.
            self.spool.append(Bytes::copy_from_slice(chunk)).await;
            self.spool.wait_for_room(timeout).await?;
        }
        Ok(true)
    }

    /// Checks the refs and lists the same ones. Returns `None` if git must list them.
    async fn read_listing(
        &self,
        listing: Listing,
        capabilities: Capabilities,
    ) -> Result<Option<Bytes>, GitFailure> {
        let store = Arc::clone(&self.server.store);
        let source = self.source.clone();
        let hidden = self.options.hidden_refs.clone();
        let expected = self.options.expected_refs;
        let mut memory = MemoryBudget::process().account(&self.options.client).empty();
        let listed = disk::blocking(move || {
            let view = match expected {
                Some(expected) => Ok(ref_check::check(&store, &source, expected)?),
                None => store.ref_checks.read_refs(&store.refs, &source),
            };
            Ok(view.and_then(|view| {
                let response =
                    listing.respond(&view, &hidden, &capabilities, &mut memory, |ids| {
                        store.pack_checker.peel(&source.repository, source.format, ids)
                    })?;
                let units = view.loose_count() + response.len() / 1024;
                let usage = ResourceUsage {
                    cpu: CPU_PER_UNIT * u32::try_from(units).unwrap_or(u32::MAX),
                    memory: ByteSize::from_usize(response.capacity()),
                };
                Ok((memory.attach(response), usage))
            }))
        });

        match listed.await.map_err(|error| ref_check_failure(self.id, &error))? {
            Ok((response, usage)) => {
                self.charge(usage);
                Ok(Some(response))
            }
            Err(error) => {
                tracing::debug!(repository.id = self.id.0, %error, "listing left to git");
                Ok(None)
            }
        }
    }
}
