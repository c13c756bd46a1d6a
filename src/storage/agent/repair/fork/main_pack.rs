//! Makes the source's main pack the base of a fork, which then costs neither a copy nor a repack.
//!
//! The rule is that of a clone: the fork must reach every object of the pack. One with a hidden ref
//! or a deleted branch is never linked.

use std::path::PathBuf;
use std::sync::Arc;

use trued_git::UsageMeter;
use trued_model::base::{BaseSpec, MAX_TIPS};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_pack::ObjectId;

use super::source::ForkSource;
use crate::disk;
use crate::repair::commit_graph;
use crate::replica::shared_files::as_phase;
use crate::replica::{base, derived, packs};
use crate::traffic::pace::Pace;

/// A main pack that can be a base.
pub(super) struct MainPack {
    name: String,
    /// Sorted.
    pub(super) tips: Vec<String>,
}

impl ForkSource<'_> {
    /// Returns the main pack if `tips` reach all of it, and it holds most of the source's history.
    pub(super) async fn find_main_pack(
        &self,
        tips: &[String],
        format: ObjectFormat,
    ) -> Option<MainPack> {
        let checker = Arc::clone(&self.store.pack_checker);
        let permits = checker.admit_fetch(false).await.ok()?;
        let wants = tips.iter().map(|tip| ObjectId::from_hex(tip.as_bytes()).ok());
        let wants: Vec<_> = wants.collect::<Option<_>>()?;
        let replica = self.replica.clone();
        let meter = UsageMeter::current().unwrap_or_default();
        let find = move || {
            let found = checker.find_whole_pack(&replica, format, &wants, &meter);
            drop(permits);
            let objects = packs::scan(&replica)?;
            let unpacked = objects.stats().unpacked_bytes;
            Ok(found.filter(|pack| unpacked <= objects.pack_bytes(&pack.name)))
        };
        let pack = disk::blocking(find).await.ok()??;
        let tips = pack.tips.iter().map(ToString::to_string).collect();
        (pack.tips.len() <= MAX_TIPS).then_some(MainPack { name: pack.name, tips })
    }

    /// Like [`Self::pack_base`], with links. Returns `None` unless the main pack is that base.
    pub(super) async fn link_main_pack(
        &self,
        spec: &BaseSpec,
        format: ObjectFormat,
    ) -> Result<Option<String>, RpcError> {
        let found = self.find_main_pack(&spec.tips, format).await;
        let Some(MainPack { name, .. }) = found.filter(|pack| pack.tips == spec.tips) else {
            return Ok(None);
        };
        let replica = self.replica.clone();
        let staged = self.staged.to_owned();
        let pack = name.clone();
        let linked = disk::blocking(move || base::link_pack(&replica, &staged, &pack));
        let Some(links) = linked.await? else { return Ok(None) };

        if !self.are_intact(&links, format).await? {
            disk::blocking(move || disk::remove_files(&links)).await?;
            return Ok(None);
        }

        // The source's own graph may list commits that the fork must not know.
        self.write_refs(spec).await?;
        let replica = self.replica.clone();
        let indexes = disk::blocking(move || Ok(derived::list_indexes(&replica))).await?;
        let graphs = indexes.iter().filter(|file| file.path.ends_with("graph"));
        let graphs: Vec<_> = graphs.map(|file| self.replica.join(&file.path)).collect();
        let objects = self.are_intact(&graphs, format).await?.then(|| self.replica.join("objects"));
        let on_progress = self.work.cpu_progress("writing the commit-graph");
        let context = self.context(&on_progress);
        commit_graph::write_from(context, objects, RpcErrorCode::SourceFailed).await?;
        Ok(Some(name))
    }

    /// Flags the source if one of its files does not match its checksum.
    async fn are_intact(&self, files: &[PathBuf], format: ObjectFormat) -> Result<bool, RpcError> {
        let unlimited = Pace::default();
        for file in files {
            let check =
                async { Ok(self.store.checksums.is_intact(file, format, &unlimited).await) };
            match as_phase(self.work, check).await? {
                Ok(true) => continue,
                Ok(false) => self.store.inventory.flag(self.id),
                // A repack may have replaced a graph.
                Err(_) => {}
            }
            return Ok(false);
        }
        Ok(true)
    }
}
