//! Checks LN-4 for the `links` workload: every name, even a deleted one, leads to the newest version of its
//! file, anchors have correct link counts, and every file is owned by an edge. The history has no claims
//! about links, so this check reads only rows.

use std::collections::BTreeMap;

use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::Key;
use prost::Message;

use crate::world::World;

#[derive(Default)]
struct Rows {
    files: BTreeMap<u64, pb::FileRow>,
    anchors: BTreeMap<u64, pb::DirectoryRow>,
    /// The newest version of each anchor's file.
    newest: BTreeMap<u64, u64>,
    /// The number of edges that own each inode.
    owners: BTreeMap<u64, u32>,
    stubs: usize,
}

impl Rows {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), prost::DecodeError> {
        match Key::parse(key) {
            Some(Key::File(id)) => drop(self.files.insert(id.0, Message::decode(value)?)),
            Some(Key::Directory(id)) if id.is_anchor() => {
                self.anchors.insert(id.0, Message::decode(value)?);
            }
            Some(Key::Living(directory, name)) => {
                let target = pb::EdgeRow::decode(value)?.target;
                *self.owners.entry(target).or_default() += 1;
                if name == ANCHORED {
                    self.newest.insert(directory.0, target);
                }
            }
            Some(Key::Dead(directory, ..)) => {
                let row = pb::DeadEdgeRow::decode(value)?;
                *self.owners.entry(row.target).or_default() += u32::from(row.owned);
                self.stubs += usize::from(directory.is_anchor() && InodeId(row.target).is_link());
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks the links of all shards. `is_late` means that hours have passed and the collector has removed
/// everything that clients and readers left behind.
pub(crate) fn check(world: &World, is_late: bool, wrong: &mut Vec<String>) {
    super::tree::fsck(world, wrong);
    let mut rows = Rows::default();
    for shard in world.cluster.shards() {
        for (key, value) in world.shard_host(shard).into_iter().flat_map(|host| host.store.rows(shard.into()))
        {
            wrong.extend(rows.add(&key, &value).err().map(|error| error.to_string()));
        }
    }
    for inode in rows.files.keys().chain(rows.owners.keys()).filter(|inode| !InodeId(**inode).is_directory())
    {
        let owners = rows.owners.get(inode).copied().unwrap_or(0);
        let exists = rows.files.contains_key(inode);
        if owners != u32::from(exists) {
            wrong.push(format!("{} is owned by {owners} edges (it exists: {exists})", InodeId(*inode)));
        }
    }
    let mut counts = BTreeMap::<u64, (u32, u32)>::new();
    for (link, row) in rows.files.iter().filter(|(id, _)| InodeId(**id).is_link()) {
        let (links, named) = counts.entry(row.anchor).or_default();
        (*links, *named) = (*links + 1, *named + u32::from(row.named));
        let saves = world.common.saved.borrow().get(&row.anchor).copied().unwrap_or(0);
        let version = rows.newest.get(&row.anchor).and_then(|version| rows.files.get(version));
        if version.is_none_or(|version| version.gid < saves) {
            wrong.push(format!("LN-4: link {} leads to {version:?} after {saves} saves", InodeId(*link)));
        }
    }
    for (anchor, row) in &rows.anchors {
        let counted = counts.get(anchor).copied().unwrap_or_default();
        if counted != (row.links, row.named_links) || (is_late && row.links == 0) {
            wrong.push(format!("LN-4: anchor {} has {counted:?} links and names: {row:?}", InodeId(*anchor)));
        }
    }
    if is_late && rows.stubs > 0 {
        wrong.push(format!("{} links never got a name, and stay", rows.stubs));
    }
}
