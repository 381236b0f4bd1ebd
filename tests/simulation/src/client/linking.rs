//! The `links` workload: files get hard links on all shards and are saved through them, while their names are
//! moved, deleted, undeleted and purged. Each save increments the group id, so a reader can tell whether it
//! sees a version older than an acknowledged one (LN-4).

use eggs_proto::names::{ANCHORED, stub};
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{InodeId, pb};

use super::workload::{SHARED_NAMES, Workload};
use crate::history::{Edge, Outcome};
use crate::violation::Check;

/// The number of directories, small enough that most shared names are taken.
const DIRECTORIES: usize = 4;
/// The percentage of clients that stop between the two steps of a cross-shard link.
const ENDS_BETWEEN: u32 = 10;

impl Workload {
    pub(super) async fn one_of_links(&self) {
        match self.port().below(100) {
            0..30 if self.common.directories.borrow().len() < DIRECTORIES => self.mkdir().await,
            0..12 => self.put_small_at(self.shared_edge(), self.replace()).await,
            12..16 => self.put_file().await,
            16..36 => drop(self.link_any().await),
            36..42 => drop(self.link_and_delete().await),
            42..56 => drop(self.save().await),
            56..68 => drop(self.unlink_any().await),
            68..72 => self.rename().await,
            72..77 => self.move_entry().await,
            77..80 => self.exchange().await,
            80..87 => self.undelete().await,
            87..97 => self.purge().await,
            _ => self.keep().await,
        }
    }

    fn shared_edge(&self) -> Edge {
        Edge { directory: self.directory(), name: SHARED_NAMES[self.port().below(SHARED_NAMES.len())].into() }
    }

    pub(super) async fn read_at(&self, inode: InodeId, op: Read) -> Option<ShardAnswer> {
        self.calls.read(inode.shard(), op, self.calls.patience()).await.ok()?.ok()
    }

    pub(super) async fn write_at(&self, inode: u64, op: Op) -> Option<pb::WriteResult> {
        self.calls.write(InodeId(inode).shard(), vec![op], self.calls.patience()).await.ok()?.pop()
    }

    /// Returns a random file with a shared name, once all shards support links.
    async fn some_file(&self) -> Option<(Edge, pb::Attributes)> {
        self.calls.registry_remembers().then_some(())?;
        let (directory, saved) = (self.directory(), self.common.saved.borrow().clone());
        let list = Read::List(pb::List { directory: directory.0, ..Default::default() });
        let ShardAnswer::List(pb::ListReply { mut entries, .. }) = self.read_at(directory, list).await?
        else {
            return None;
        };
        entries.retain(|entry| {
            !InodeId(entry.target).is_directory() && SHARED_NAMES.iter().any(|name| entry.name == name)
        });
        let entry = entries.get(self.port().below(entries.len().max(1)))?;
        let stat = Read::Stat(pb::Stat { inode: entry.target, at: 0 });
        let ShardAnswer::Stat(reply) = self.read_at(InodeId(entry.target), stat).await? else { return None };
        let edge = Edge { directory, name: entry.name.clone() };
        let found = reply.attributes?;
        let saves = found
            .linked
            .filter(|_| InodeId(entry.target).is_link())
            .and_then(|linked| saved.get(&linked.anchor));
        if saves.is_some_and(|&saves| found.gid < saves) {
            self.common
                .history
                .borrow_mut()
                .fail(Check::Links, format!("LN-4: {edge:?} has save {} after save {saves:?}", found.gid));
        }
        Some((edge, found))
    }

    async fn link_any(&self) -> Option<()> {
        self.hard_link(self.some_file().await?, self.shared_edge()).await
    }

    /// Links a file and deletes both names, which often leaves the file with only deleted names.
    async fn link_and_delete(&self) -> Option<()> {
        let ((old, found), new) = (self.some_file().await?, self.shared_edge());
        self.hard_link((old.clone(), found), new.clone()).await;
        self.unlink_and_mark(old).await?;
        self.unlink_and_mark(new).await
    }

    pub(super) async fn hard_link(&self, (old, found): (Edge, pb::Attributes), new: Edge) -> Option<()> {
        let file = found.inode;
        let new_directory = new.directory.0;
        let new_name = new.name;
        let link = pb::HardLink {
            file,
            directory: old.directory.0,
            name: old.name,
            new_directory,
            new_name: new_name.clone(),
            replace: self.replace().into(),
        };
        let result = self.write_at(file, Op::HardLink(link)).await?;
        let WriteAnswer::HardLink(pb::HardLinkReply { link, anchor, .. }) = result.result? else {
            return None;
        };
        if InodeId(link).shard() == new.directory.shard() || self.port().chance(ENDS_BETWEEN) {
            return None;
        }
        let name = stub(InodeId(link)).into();
        let died_at = result.time;
        let name_it =
            pb::UndeleteInode { directory: anchor, name, died_at, target: link, new_directory, new_name };
        self.calls.crossdir(CrossdirOp::UndeleteInode(name_it), self.calls.patience()).await.ok()?.err()?;
        self.write_at(link, Op::MarkLink(pb::MarkLink { link, named: false, at: died_at })).await.map(drop)
    }

    /// Publishes the next version of a file as a mount does. The file may get its first link in the meantime.
    async fn save(&self) -> Option<()> {
        let (edge, found) = self.some_file().await?;
        let (edge, expected) = match found.linked {
            Some(linked) => {
                (Edge { directory: InodeId(linked.anchor), name: ANCHORED.into() }, linked.version)
            }
            None => (edge, found.inode),
        };
        let id = self.begin(format!("save {edge:?}"), Vec::new());
        let Op::PutSmall(put) = self.small(id, &edge, pb::Replace::File) else { return None };
        let attributes = Some(pb::NewAttributes { gid: found.gid + 1, ..Self::attributes(id) });
        let more = Some(pb::MoreAttributes { identity: expected, ..Default::default() });
        let result = self
            .write_at(put.directory, Op::PutSmall(pb::PutSmall { attributes, more, expected, ..put }))
            .await?;
        let WriteAnswer::Link(_) = result.result? else { return None };
        self.end(id, Outcome::Acknowledged, Vec::new());
        let mut saved = self.common.saved.borrow_mut();
        let saves = saved.entry(found.linked?.anchor).or_default();
        *saves = (*saves).max(found.gid + 1);
        Some(())
    }

    async fn unlink_any(&self) -> Option<()> {
        self.unlink_and_mark(self.some_file().await?.0).await
    }

    pub(super) async fn unlink_and_mark(&self, Edge { directory, name }: Edge) -> Option<()> {
        let result = self
            .write_at(
                directory.0,
                Op::Unlink(pb::Unlink { directory: directory.0, name, expected: 0, ..Default::default() }),
            )
            .await?;
        let WriteAnswer::Link(pb::LinkReply { replaced: link, .. }) = result.result? else { return None };
        self.write_at(link, Op::MarkLink(pb::MarkLink { link, named: false, at: result.time }))
            .await
            .map(drop)
    }
}
