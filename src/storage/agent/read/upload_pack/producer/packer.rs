//! Answers clones and fetches with [the packer](trued_pack::fetch), and starts git for those that
//! it declines.
//!
//! Everything that can decline precedes the first byte of output. That work takes turns at the
//! pack checker instead of a slot. The download then holds neither a checker nor a pin on the
//! packs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use trued_git::io_error::read_error;
use trued_git::pktline::{self, LENGTH_PREFIX_LEN};
use trued_git::refs::{Peeled, RefLister};
use trued_git::{ResourceUsage, UsageMeter, hash_kind};
use trued_model::ByteSize;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{FailureKind, GitFailure, RefState};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_pack::ObjectId;
use trued_pack::fetch::{Medium, PackPlan, PackStream, StreamError};
use trued_runtime::blocking;
use trued_runtime::memory::{MemoryBudget, Reservation};

use super::{BLOCK_SIZE, Producer, hung, interrupted};
use crate::read::upload_pack::body::RequestBody;
use crate::read::upload_pack::evicted;
use crate::read::upload_pack::fetch::{Fetch, parse_id};
use crate::replica::fetch_cache::RECODED_CACHE_SIZE;
use crate::replica::pack_checker::DeclineReason;
use crate::replica::pins::PackPin;
use crate::replica::ref_cache::RefSource;
use crate::replica::ref_check;
use crate::replica::store::ReplicaStore;

/// Bytes that are assembled at a time.
const BATCH_SIZE: usize = 4 * BLOCK_SIZE;
/// With up to so many responses in progress, a batch is relayed as one block. That is cheaper, but
/// each slow client keeps a block in a router's memory.
const FEW_RESPONSES: usize = 4;
/// How long the disk may take for them.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// Estimated CPU time to assemble and send them.
const CPU_PER_BATCH: Duration = Duration::from_micros(400);
/// A download that keeps more packs open also keeps its permit, which limits descriptors.
const MAX_FREE_FILES: usize = 8;
/// With more tags, reading their refs costs as much as starting git.
const MAX_TAGS: usize = 200_000;

/// Survives the cancellation of a blocking call.
type SharedStream = Arc<Mutex<PackStream>>;

/// A response that nothing can decline any more.
struct Prepared {
    preamble: Vec<u8>,
    pack: Option<SharedStream>,
    /// The packs that it keeps open.
    files: usize,
    /// About the size of the pack.
    bytes: u64,
    memory: ByteSize,
    reservation: Reservation,
}

impl Producer {
    /// Runs until the response is complete, the last reader leaves or the agent stops.
    pub(in crate::read::upload_pack) async fn fetch(mut self, body: RequestBody, pin: PackPin) {
        let fetch = body.is_complete().then(|| {
            let format = self.source.format;
            Fetch::parse(&body.head, self.options.version(), format, &self.options.filters)
        });
        let fetch = fetch.flatten();
        let meter = Arc::new(UsageMeter::default());
        let shutdown = self.server.tasks.token();
        let eviction = pin.eviction();
        let prepared = match &fetch {
            Some(fetch) => tokio::select! {
                prepared = self.prepare(fetch, &meter) => Some(prepared),
                () = eviction.cancelled() => None,
                () = shutdown.cancelled() => return,
            },
            None => Some(Err(DeclineReason::Unsupported)),
        };
        let mut prepared = match prepared {
            Some(Ok(prepared)) => prepared,
            Some(Err(reason)) => {
                self.server.store.pack_checker.count_decline(reason);
                self.progress.declined_cpu = meter.total().cpu;
                self.progress.is_snapshot = fetch.is_some_and(|fetch| fetch.is_snapshot());
                return self.run_git(body, pin).await;
            }
            None => return self.finish(Err(evicted())).await,
        };
        drop(body);
        pin.release_packs();
        self.permit.take_if(|_| prepared.files <= MAX_FREE_FILES);

        let abandoned = self.spool.abandoned();
        let result = tokio::select! {
            result = self.write_response(&mut prepared, &meter) => Some(result),
            () = eviction.cancelled() => Some(Err(evicted())),
            () = abandoned => None,
            () = shutdown.cancelled() => return,
        };
        if let Some(result) = result {
            // The model of costs must keep predicting git's, which are far higher.
            self.ticket = None;
            self.finish(result).await;
        } else if let Some(pack) = prepared.pack.filter(|_| self.progress.output.has_data()) {
            shutdown.run_until_cancelled(self.check_abandoned(pack, &meter)).await;
        }
    }

    /// Checks the rest of the current entry, at the client's expense. A client leaves at the first
    /// bad byte, which in a large entry is long before its CRC is known.
    async fn check_abandoned(&self, pack: SharedStream, meter: &UsageMeter) {
        let skip = |pack: &mut PackStream| pack.skip_in_entry(BATCH_SIZE);
        while let Ok(true) = self.read_disk(&pack, skip).await {
            self.charge_batch(meter);
        }
    }

    async fn prepare(
        &self,
        fetch: &Fetch,
        meter: &Arc<UsageMeter>,
    ) -> Result<Prepared, DeclineReason> {
        let mut request = fetch.request.clone();
        let hidden = fetch.includes_tags.then(|| self.options.hidden_refs.clone());
        let expected = self.options.expected_refs;
        let answer = self.ask_checker(meter, move |store, source, meter| {
            if let Some(hidden) = &hidden {
                let tags = list_tags(store, source, hidden, expected);
                request.tags = tags.map_err(|_| DeclineReason::Objects)?;
            }
            store.pack_checker.plan_fetch(&source.repository, source.format, &request, meter)
        });
        let answer = answer.await?;

        let preamble = fetch.preamble(&answer);
        let mut reservation = MemoryBudget::process().account(&self.options.client).empty();
        reservation.grow(preamble.len()).map_err(|_| DeclineReason::Busy)?;
        let mut prepared = Prepared {
            preamble,
            pack: None,
            files: 0,
            bytes: 0,
            memory: ByteSize::ZERO,
            reservation,
        };
        let Some(plan) = answer.plan else { return Ok(prepared) };
        let buffered = usize::try_from(plan.stored_bytes).unwrap_or(usize::MAX);
        let buffered = buffered.min(2 * BATCH_SIZE);
        prepared.reservation.grow(plan.memory() + buffered).map_err(|_| DeclineReason::Busy)?;
        let recoded = self.recode(&plan, &mut prepared.reservation, meter).await?;
        let recoded_bytes: usize = recoded.iter().map(Bytes::len).sum();
        prepared.files = plan.files();
        prepared.bytes = plan.stored_bytes + recoded_bytes as u64;
        prepared.memory = ByteSize::from_usize(plan.memory() + buffered + recoded_bytes);

        let objects = self.source.repository.join("objects");
        let hash = hash_kind(self.source.format);
        // A pack that a repack has replaced can be deleted at any time.
        let opened = blocking::run(move || PackStream::open(&objects, hash, plan, recoded)).await;
        let pack = opened.ok().and_then(Result::ok).ok_or(DeclineReason::Objects)?;
        Ok(Prepared { pack: Some(Arc::new(Mutex::new(pack))), ..prepared })
    }

    /// Runs a blocking call to the pack checker, once it is this request's turn.
    async fn ask_checker<T: Send + 'static>(
        &self,
        meter: &Arc<UsageMeter>,
        ask: impl FnOnce(&ReplicaStore, &RefSource, &UsageMeter) -> Result<T, DeclineReason>
        + Send
        + 'static,
    ) -> Result<T, DeclineReason> {
        let store = Arc::clone(&self.server.store);
        let source = self.source.clone();
        let meter = Arc::clone(meter);
        let is_over_quota = self.charge(meter.total());
        let permit = store.pack_checker.admit_fetch(is_over_quota).await?;
        let answer = blocking::run(move || {
            let _permit = permit;
            ask(&store, &source, &meter)
        });
        answer.await.map_err(|_| DeclineReason::Failed)?
    }

    /// Returns the results of the plan's recipes, and adds them to `memory`.
    async fn recode(
        &self,
        plan: &PackPlan,
        memory: &mut Reservation,
        meter: &Arc<UsageMeter>,
    ) -> Result<Vec<Bytes>, DeclineReason> {
        let cache = &self.server.store.cache.recoded;
        let cached = cache.get(self.id, &plan.recipes);
        let missing = plan.recipes.iter().zip(&cached).filter(|(_, entry)| entry.is_none());
        let missing: Vec<_> = missing.map(|(recipe, _)| *recipe).collect();
        let mut total = 0;
        let mut reserve = |bytes: usize| {
            total += bytes;
            if total > RECODED_CACHE_SIZE / 2 {
                return Err(DeclineReason::Limit);
            }
            memory.grow(bytes).map_err(|_| DeclineReason::Busy)
        };
        reserve(cached.iter().flatten().map(Bytes::len).sum())?;

        let mut built = Vec::new();
        while let recipes @ [_, ..] = missing.get(built.len()..).unwrap_or_default() {
            let asked = recipes.to_vec();
            let batch = self.ask_checker(meter, move |store, source, meter| {
                store.pack_checker.recode(&source.repository, source.format, &asked, meter)
            });
            let batch = batch.await?;
            cache.insert(self.id, recipes, &batch);
            reserve(batch.iter().map(Bytes::len).sum())?;
            built.extend(batch);
        }
        let mut built = built.into_iter();
        let entries = cached.into_iter().map(|entry| entry.or_else(|| built.next()));
        entries.collect::<Option<_>>().ok_or(DeclineReason::Failed)
    }

    async fn write_response(
        &mut self,
        prepared: &mut Prepared,
        meter: &UsageMeter,
    ) -> Result<(), GitFailure> {
        meter.add(ResourceUsage { cpu: Duration::ZERO, memory: prepared.memory });
        self.charge(meter.total());
        if let Some(ticket) = &self.ticket {
            let batches = prepared.bytes / BATCH_SIZE as u64;
            let cpu = meter.total().cpu + CPU_PER_BATCH * batches.try_into().unwrap_or(u32::MAX);
            ticket.set_estimate(ResourceUsage { cpu, memory: prepared.memory });
        }
        self.spool.begin_checked_pack(prepared.bytes);
        // Rot that is found before any output lets the router try another replica unnoticed.
        let mut blocks = self.read_batch(&mut prepared.pack, Medium::Disk, meter).await?;
        let mut start = std::mem::take(&mut prepared.preamble);

        let must_queue = !blocks.is_empty() && self.try_take_slot().is_none();
        if !must_queue && blocks.first().is_some_and(|block| block.len() < BLOCK_SIZE) {
            start.append(&mut blocks.remove(0));
        }
        for piece in start.chunks(BLOCK_SIZE) {
            self.send_output(Bytes::copy_from_slice(piece)).await?;
        }
        if must_queue {
            self.take_slot(None).await?;
        }
        while !blocks.is_empty() {
            for block in blocks {
                self.send_output(block.into()).await?;
            }
            // Handing each batch to another thread and back would cost a tenth of a clone.
            blocks = self.read_batch(&mut prepared.pack, Medium::Memory, meter).await?;
        }
        Ok(())
    }

    async fn send_output(&mut self, output: Bytes) -> Result<(), GitFailure> {
        self.progress.output.scan(&output);
        self.send(output).await
    }

    /// Returns the next packets of the pack, and leaves `None` after the last.
    async fn read_batch(
        &self,
        pack: &mut Option<SharedStream>,
        preferred: Medium,
        meter: &UsageMeter,
    ) -> Result<Vec<Vec<u8>>, GitFailure> {
        let Some(stream) = pack else { return Ok(Vec::new()) };
        let are_few = self.server.started.lock().len() <= FEW_RESPONSES;
        let block_size = if are_few { BATCH_SIZE } else { BLOCK_SIZE };
        let read = move |stream: &mut PackStream, medium| assemble(stream, block_size, medium);
        let mut blocks = Vec::new();
        if preferred == Medium::Memory {
            tokio::task::consume_budget().await;
            let cached = read(&mut stream.lock(), Medium::Memory);
            blocks = cached.map_err(|error| diagnose(&self.server.store, self.id, error))?;
        }
        if blocks.is_empty() {
            blocks = self.read_disk(stream, move |stream| read(stream, Medium::Disk)).await?;
        }
        self.charge_batch(meter);
        pack.take_if(|stream| stream.lock().is_finished());
        Ok(blocks)
    }

    fn charge_batch(&self, meter: &UsageMeter) {
        meter.add(ResourceUsage { cpu: CPU_PER_BATCH, memory: ByteSize::ZERO });
        self.charge(meter.total());
    }

    async fn read_disk<T: Send + 'static>(
        &self,
        stream: &SharedStream,
        read: impl FnOnce(&mut PackStream) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<T, GitFailure> {
        let stream = Arc::clone(stream);
        let read = blocking::run(move || read(&mut stream.lock()));
        let read = tokio::time::timeout(DISK_TIMEOUT, read).await.map_err(|_| hung())?;
        let read = read.map_err(|error| interrupted(error.to_string()))?;
        read.map_err(|error| diagnose(&self.server.store, self.id, error))
    }
}

/// Reads up to [`BATCH_SIZE`] of packets, into blocks of `block_size`. The last packet is followed
/// by the end of the response.
fn assemble(
    pack: &mut PackStream,
    block_size: usize,
    medium: Medium,
) -> Result<Vec<Vec<u8>>, StreamError> {
    let mut blocks = Vec::new();
    let mut has_more = !pack.is_finished();
    while has_more && blocks.len() * block_size < BATCH_SIZE {
        let mut block = Vec::with_capacity(block_size);
        while has_more && block.len() < block_size {
            has_more = write_packet(pack, &mut block, medium)? == BLOCK_SIZE && !pack.is_finished();
        }
        if pack.is_finished() {
            block.extend_from_slice(pktline::FLUSH);
        }
        // A cached block must not keep the unused capacity.
        block.shrink_to_fit();
        blocks.extend(Some(block).filter(|block| !block.is_empty()));
    }
    Ok(blocks)
}

/// Appends a packet of the data band unless it would be empty. Returns its length.
fn write_packet(
    pack: &mut PackStream,
    out: &mut Vec<u8>,
    medium: Medium,
) -> Result<usize, StreamError> {
    let start = out.len();
    out.extend_from_slice(pktline::KEEPALIVE);
    pack.fill(out, start + BLOCK_SIZE, medium)?;
    let len = out.len() - start;
    out[start..][..LENGTH_PREFIX_LEN].copy_from_slice(format!("{len:04x}").as_bytes());
    if len == pktline::KEEPALIVE.len() {
        out.truncate(start);
    }
    Ok(out.len() - start)
}

/// Flags the replica if the error is its fault, which sends the client's retry to another one.
fn diagnose(store: &ReplicaStore, id: RepositoryId, error: StreamError) -> GitFailure {
    let reason = error.to_string();
    let is_corrupt = match error {
        StreamError::Corrupt => true,
        StreamError::Io(error) => {
            read_error("cannot read a pack", &error).code == RpcErrorCode::Corrupt
        }
        StreamError::Malformed => false,
    };
    if !is_corrupt {
        return interrupted(reason);
    }
    tracing::warn!(repository.id = id.0, reason, "cannot send a pack; replica flagged");
    store.inventory.flag_corrupt(id);
    let reason = format!("trued: this replica is damaged ({reason}); try again");
    GitFailure { kind: FailureKind::Transfer, reason }
}

/// Returns the visible refs that are or may be annotated tags, with their targets. Blocks.
fn list_tags(
    store: &ReplicaStore,
    source: &RefSource,
    hidden: &HiddenRefs,
    expected: Option<RefState>,
) -> Result<Vec<(ObjectId, Option<ObjectId>)>, RpcError> {
    let view = match expected {
        Some(expected) => ref_check::check_cached(store, source, expected)?,
        None => store.ref_checks.read_refs(&store.refs, source)?,
    };
    let parse = |hex: &str| parse_id(hex, source.format);
    let mut tags = Vec::new();
    RefLister::open(&view)?.for_each(b"refs/tags/", hidden, |listed| {
        let target = match &listed.peeled {
            Peeled::NotATag => return Ok(()),
            Peeled::To(target) => parse(target),
            Peeled::Unknown => None,
        };
        tags.extend(listed.id.as_deref().and_then(parse).map(|id| (id, target)));
        if tags.len() > MAX_TAGS {
            return Err(RpcError::new(RpcErrorCode::Failed, "too many tags"));
        }
        Ok(())
    })?;
    Ok(tags)
}
