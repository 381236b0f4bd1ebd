//! The requests that determine how much space history uses (ADR 0096).

use std::collections::BTreeMap;
use std::time::Instant;

use eggs_client_core::history_space::SharedHistory;
use eggs_client_core::needs::Need;
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::{ClientError, Result, if_found};
use crate::internal::Internal;
use crate::upkeep::Upkeep;

#[doc(hidden)]
impl Upkeep {
    /// Returns whether the shards can report which data their files share.
    pub fn reports_sharing(&self) -> bool {
        self.client.shared.map().has_level_0_6_0
    }

    /// Returns which data each of `files` shares, for the files that exist. Below level 6, shards report only
    /// the sizes, so no file seems to share data.
    pub fn sharing(
        &self,
        mut files: Vec<InodeId>,
    ) -> BoxFuture<'_, Result<BTreeMap<InodeId, pb::FileSharing>>> {
        Box::pin(async move {
            if !self.reports_sharing() {
                let sizes = self.own_sizes(files, |_| true).await?.into_iter();
                let unshared = |file: InodeId, own_size| pb::FileSharing {
                    file: file.0,
                    own_size,
                    ..Default::default()
                };
                return Ok(sizes.map(|(file, own_size)| (file, unshared(file, own_size))).collect());
            }
            files.sort_unstable_by_key(|file| file.shard());
            let mut rest = &files[..];
            let mut found = BTreeMap::new();
            while let Some(shard) = rest.first().map(|file| file.shard()) {
                let asked =
                    rest.iter().take(PAGE_ENTRIES_MAX as usize).take_while(|file| file.shard() == shard);
                let op = pb::GetSharing { files: asked.map(|file| file.0).collect() };
                let asked = op.files.len();
                let page = self.client.shared.ask_shard(shard, op).await?.files;
                if !(1..=asked).contains(&page.len()) {
                    return Err(ClientError::other_reply("sharing"));
                }
                rest = &rest[page.len()..];
                found.extend(
                    page.into_iter().filter(|file| file.file != 0).map(|file| (InodeId(file.file), file)),
                );
            }
            Ok(found)
        })
    }

    /// Returns the last version of the file that the deleted hard link `link` points to, if all of its names have
    /// been deleted.
    pub fn deleted_version(&self, link: InodeId) -> BoxFuture<'_, Result<Option<pb::FileSharing>>> {
        Box::pin(async move {
            let linked = self.attributes_of(link).await?.and_then(|file| file.linked);
            let version = linked.filter(|linked| linked.names == 0).map(|linked| InodeId(linked.version));
            Ok(self.sharing(Vec::from_iter(version)).await?.into_values().next())
        })
    }

    /// Adds to `history` the nameless files that its files keep alive.
    pub async fn find_lenders<T: Copy>(&self, history: &Mutex<SharedHistory<T>>) -> Result<()> {
        loop {
            let unknown = history.lock().take_unknown_lenders();
            if unknown.is_empty() {
                return Ok(());
            }
            let lenders = self.sharing(unknown).await?;
            history.lock().add_lenders(lenders.into_values().collect());
        }
    }

    /// Returns for each deleted entry of `directory` whether a snapshot or an object lock protects it from a
    /// purge. The snapshots are read at most once after `began`.
    pub fn are_protected<'a>(
        &'a self,
        directory: InodeId,
        entries: &'a [pb::Entry],
        began: Instant,
    ) -> BoxFuture<'a, Result<Vec<bool>>> {
        Box::pin(async move {
            let client = &self.client;
            let keepers = client.pinned(began, Time::ZERO).await?;
            let date = Internal(client).lock_date();
            let mut protected: Vec<bool> =
                entries.iter().map(|entry| entry.state().is_locked(date)).collect();
            let oldest_pin = keepers.pins().iter().map(|pin| pin.instant).min();
            let Some(oldest_pin) = oldest_pin else { return Ok(protected) };
            let dead = |entry: &pb::Entry| pb::DeadEntry {
                directory: directory.0,
                name: entry.name.clone(),
                died_at: entry.died_at,
                target: entry.target,
            };
            let asked: Vec<_> = entries.iter().filter(|entry| entry.died_at > oldest_pin).map(dead).collect();
            let visible = keepers.pins();
            let check = super::PurgeCheck {
                upkeep: self,
                keepers: &keepers,
                links: u32::MAX,
                top: None,
                grants: None,
                visible,
            };
            let is_snapshot = |spared: &pb::Spared| {
                [Need::Snapshot, Need::LockedSnapshot].iter().any(|need| need.name() == spared.need)
            };
            let spared = check.run(&asked).await?.into_iter().filter(is_snapshot);
            let spared: std::collections::HashSet<_> = spared.filter_map(|spared| spared.entry).collect();
            for (entry, is_protected) in entries.iter().zip(&mut protected) {
                *is_protected |= spared.contains(&dead(entry));
            }
            Ok(protected)
        })
    }

    /// Returns up to `limit` hard links that a directory has or had, or that point to an anchor. Each comes with
    /// the totals that it last reported.
    pub fn hard_links_in(&self, directory: InodeId, limit: usize) -> BoxFuture<'_, Result<Vec<pb::Child>>> {
        Box::pin(async move {
            let mut links = Vec::new();
            let mut op = pb::ListChildren { directory: directory.0, ..Default::default() };
            while links.len() < limit {
                let page = if_found(self.client.shared.ask_about(directory, op).await)?.unwrap_or_default();
                let last = page.children.last().filter(|_| page.more).map(|last| last.inode);
                links.extend(page.children.into_iter().filter(|child| InodeId(child.inode).is_link()));
                let Some(last) = last else { break };
                op.after_inode = last;
            }
            Ok(links)
        })
    }
}
