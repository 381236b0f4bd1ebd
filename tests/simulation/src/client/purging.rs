//! Purges a directory without subdirectories, as a user who is an admin only for that directory.
//! `eggs_client_core::needs` decides what the purge spares.
//!
//! The purges in `reviving` spare nothing, because they test how shards and the coordinator handle arbitrary
//! requests.

use eggs_client_core::needs::{DeadName, Destroyer, Version};
use eggs_janitor_core::collect::{instants, takes_transaction};
use eggs_proto::limits::LEVEL;
use eggs_proto::names::ANCHORED;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{Date, InodeId, pb};

use super::workload::Workload;
use crate::bug::Bug;

impl Workload {
    /// Purges a directory. If a request fails, skips the remaining entries and returns `None`.
    pub(super) async fn purge_directory(&self, directory: InodeId) -> Option<()> {
        let living = pb::List { directory: directory.0, ..Default::default() };
        for entry in self.entries(living).await?.iter().filter(|entry| InodeId(entry.target).is_link()) {
            self.purge_behind_link(InodeId(entry.target)).await?;
        }
        for entry in self.dead_entries(directory).await? {
            self.purge_entry(directory, entry, 0).await?;
        }
        Some(())
    }

    /// Purges the old versions of a file with hard links. No directory of the workload has two links of one
    /// file.
    async fn purge_behind_link(&self, link: InodeId) -> Option<()> {
        let stat = Read::Stat(pb::Stat { inode: link.0, at: 0 });
        let ShardAnswer::Stat(reply) = self.read_at(link, stat).await? else { return None };
        let linked = reply.attributes?.linked?;
        let anchor = InodeId(linked.anchor);
        let list = Read::ListChildren(pb::ListChildren { directory: anchor.0, ..Default::default() });
        let ShardAnswer::ListChildren(all) = self.read_at(anchor, list).await? else { return None };
        let other_links = match self.port().cluster.bug {
            Some(Bug::OnlyLivingLinks) => linked.names.saturating_sub(1),
            _ => all.children.iter().filter(|other| other.inode != link.0).count() as u32,
        };
        for entry in self.dead_entries(anchor).await?.into_iter().filter(|entry| entry.name == ANCHORED) {
            self.purge_entry(anchor, entry, other_links).await?;
        }
        Some(())
    }

    async fn purge_entry(&self, directory: InodeId, entry: pb::Entry, other_links: u32) -> Option<()> {
        let until = self.calls.patience();
        let bug = self.port().cluster.bug;
        let answer = self.calls.registry(RegistryOp::ListPins(pb::ListPins::default()), until).await.ok()?;
        let RegistryAnswer::ListPins(pb::ListPinsReply { mut pins, .. }) = answer else { return None };
        pins.retain(|pin| bug != Some(Bug::OnlyOwnSnapshots) || pin.directory == directory.0);
        let mut version = Version {
            name: self.dead_name(directory, &entry, &pins).await?,
            older: Vec::new(),
            file: self.calls.owned_inode(&entry, until).await.ok()?,
            other_links,
        };
        let mut newer = entry.clone();
        while let Some((place, older)) = self.calls.older_entry(&newer, until).await.ok()? {
            let is_covered = place == directory || bug == Some(Bug::PurgeCoversOldNames);
            version.older.push(DeadName { is_covered, ..self.dead_name(place, &older, &pins).await? });
            newer = older;
        }
        let now = self.port().time();
        if version.spared_from(Destroyer::Purge, now, Date::uncorrected(now)).is_some() {
            return Some(());
        }
        let is_transaction = takes_transaction(directory, &entry, LEVEL);
        let pb::Entry { name, died_at, target, owned, .. } = entry;
        let removal = Some(pb::Removal { pinned: instants(&pins), ..Default::default() });
        let directory = directory.0;
        if is_transaction {
            let op = pb::PurgeInode { directory, name, died_at, target, removal };
            return self.calls.crossdir(CrossdirOp::PurgeInode(op), until).await.ok().map(drop);
        }
        let op = pb::Purge { directory, name, died_at, target, owned, removal };
        self.write_at(directory, Op::Purge(op)).await.map(drop)
    }

    pub(super) async fn dead_name(
        &self,
        directory: InodeId,
        entry: &pb::Entry,
        pins: &[pb::Pin],
    ) -> Option<DeadName> {
        let places = self.calls.places(directory, self.calls.patience()).await.ok()?;
        Some(DeadName::new(directory, entry, &places.rule(directory, pins, 0), None, 0, self.port().time()))
    }

    pub(super) async fn dead_entries(&self, directory: InodeId) -> Option<Vec<pb::Entry>> {
        self.entries(pb::List {
            directory: directory.0,
            dead: true,
            want_attributes: true,
            ..Default::default()
        })
        .await
    }

    async fn entries(&self, op: pb::List) -> Option<Vec<pb::Entry>> {
        let ShardAnswer::List(page) = self.read_at(InodeId(op.directory), Read::List(op)).await? else {
            return None;
        };
        Some(page.entries)
    }
}
