//! The final state of the shards, read from their rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_machine::MemoryTable;
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_shard_core::schema::Key;
use prost::Message;

use super::loans::Loans;
use super::placeholders;
use crate::history::{Claim, Edge, History, Outcome};
use crate::world::World;

/// An edge from its birth to its death.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    pub target: InodeId,
    pub created_at: Time,
    /// The instant of the death and whether the dead edge owned its target, or `None` for a living edge.
    pub died: Option<(Time, bool)>,
    /// Whether the dead edge owned its target until the target was undeleted.
    pub undeleted: bool,
    /// Whether the shard no longer has this version. It was reconstructed from the purger's record.
    pub purged: bool,
    /// Whether the purge recorded the instant from which the directory's history is complete, so that no read
    /// wrongly reports this version as absent.
    pub noted: bool,
    /// Whether the collector asked to remove this version. `by_people` says whether a user did. Both may be
    /// set.
    pub by_collector: bool,
    pub by_people: bool,
    /// Whether this is a placeholder, which never appears in history.
    pub placeholder: bool,
}

impl Version {
    pub fn new(target: InodeId, created_at: Time, died: Option<(Time, bool)>) -> Version {
        let [undeleted, purged, noted, by_collector, by_people, placeholder] = [false; 6];
        Version { target, created_at, died, undeleted, purged, noted, by_collector, by_people, placeholder }
    }

    /// Returns whether it was definitely the collector that removed this version.
    pub fn is_collected(&self) -> bool {
        self.by_collector && !self.by_people
    }

    /// Returns whether history contains this version at an instant.
    pub fn was_there(&self, at: Time) -> bool {
        !self.placeholder && self.had_name(at)
    }

    /// Returns whether this was the edge's current version at an instant, even if it is a placeholder.
    fn had_name(&self, at: Time) -> bool {
        self.created_at <= at && self.died.is_none_or(|(died_at, _)| at < died_at)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct FileFact {
    pub uid: u32,
    pub size: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// The versions of each edge, in chronological order.
    pub versions: BTreeMap<Edge, Vec<Version>>,
    /// The owner and uid of each directory.
    pub directories: BTreeMap<InodeId, (InodeId, u32)>,
    /// The oldest instant at which each directory can be read.
    pub whole_since: BTreeMap<InodeId, Time>,
    /// For each directory, the instant from which it is readable and none of its names has lost an old
    /// version.
    pub removed_until: BTreeMap<InodeId, Time>,
    pub files: BTreeMap<InodeId, FileFact>,
    pub loans: Loans,
    /// Edges that are locked, and by which transaction.
    pub locked: Vec<(Edge, u64)>,
    /// Blocks of published files on disks.
    pub blocks: Vec<(InodeId, pb::Block)>,
    /// Spans in the bucket, and copies of spans.
    pub objects: Vec<(InodeId, pb::Span)>,
    /// Pending (unpublished) files, and whether each has lost its writer.
    pub eden: Vec<(InodeId, bool)>,
    /// The outcomes of coordinator steps that the shards still remember.
    pub outcomes: Vec<(ShardId, u64)>,
    /// The purged inodes, and the operation that created each.
    pub purged: BTreeMap<InodeId, Option<u32>>,
    /// The purged inodes that the collector removed, and when its last attempt to remove each began.
    pub collected: BTreeMap<InodeId, u64>,
    /// For each inode, the death time of the latest former name that a user purged after the inode had moved
    /// away from it. Older names do not keep the inode (GC-2).
    pub cut: BTreeMap<InodeId, Time>,
    /// Every block that the shards know, as (block service, block): blocks of files, and blocks that are
    /// waiting to be erased.
    pub known_blocks: BTreeSet<(u64, u64)>,
}

impl Facts {
    pub fn read(world: &World) -> Result<Facts, String> {
        let mut facts = Facts::default();
        let mut recorded = Vec::new();
        for shard in world.cluster.shards() {
            let Some(host) = world.shard_host(shard) else { return Err(format!("shard {shard} is not led")) };
            for (key, value) in host.store.rows(shard.into()) {
                recorded.extend(placeholders::recorded(&key, &value));
                facts.row(shard, &key, value).map_err(|error| format!("shard {shard}: {error}"))?;
            }
        }
        facts.known_blocks.extend(&world.common.backups.borrow().unnamed);
        // The history of names covers neither links nor queues.
        if world.cluster.workload.has_own_checks() {
            return Ok(facts);
        }
        facts.put_back_purged(&world.common.history.borrow())?;
        placeholders::put_back(&mut facts, recorded)?;
        for versions in facts.versions.values_mut() {
            versions.sort_by_key(|version| version.created_at);
        }
        facts.find_undeleted();
        Ok(facts)
    }

    /// Reads the facts from the rows alone, without the purged versions.
    pub fn of_tables(shards: &BTreeMap<ShardId, MemoryTable>) -> Result<Facts, String> {
        let mut facts = Facts::default();
        for (&shard, table) in shards {
            for (key, value) in table.iter() {
                facts.row(shard, key, value.clone()).map_err(|error| format!("shard {shard}: {error}"))?;
            }
        }
        Ok(facts)
    }

    /// Adds the purged versions from their purgers' records, because they are still part of the history.
    fn put_back_purged(&mut self, history: &History) -> Result<(), String> {
        for operation in history.operations.iter().filter(|operation| operation.outcome != Outcome::Refused) {
            for claim in &operation.claims {
                let Claim::Purged { death, maker, noted, collected } = claim else { continue };
                let collected = collected.is_some();
                if !death.owned && !collected {
                    let cut = self.cut.entry(death.target).or_default();
                    *cut = death.died_at.max(*cut);
                }
                let versions = self.versions.entry(death.edge.clone()).or_default();
                let known = versions
                    .iter_mut()
                    .find(|version| version.died.is_some_and(|(at, _)| at == death.died_at));
                match known {
                    // Two attempts had no reply, so either of them may have removed the version.
                    Some(version) if version.purged => {
                        version.noted &= noted;
                        version.by_collector |= collected;
                        version.by_people |= !collected;
                        if !collected {
                            self.collected.remove(&death.target);
                        } else if death.owned
                            && let Some(begun) = self.collected.get_mut(&death.target)
                        {
                            // The earlier attempt had no reply and may have removed nothing.
                            *begun = operation.invoked;
                        }
                    }
                    Some(_) if operation.outcome == Outcome::Acknowledged => {
                        return Err(format!(
                            "{death:?} was purged by operation {}, and is there",
                            operation.id
                        ));
                    }
                    Some(_) => {}
                    None => {
                        let died = Some((death.died_at, death.owned));
                        let version = Version::new(death.target, death.created_at, died);
                        versions.push(Version {
                            purged: true,
                            noted: *noted,
                            by_collector: collected,
                            by_people: !collected,
                            ..version
                        });
                        if death.owned {
                            self.purged.insert(death.target, *maker);
                        }
                        if death.owned && collected {
                            self.collected.insert(death.target, operation.invoked);
                        }
                    }
                }
            }
        }
        // If an inode was undeleted before the purge, only its old name was removed.
        let files = &self.files;
        let directories = &self.directories;
        let is_gone = |inode: &InodeId| !files.contains_key(inode) && !directories.contains_key(inode);
        self.purged.retain(|inode, _| is_gone(inode));
        self.collected.retain(|inode, _| is_gone(inode));
        Ok(())
    }

    /// Marks versions as undeleted if their inode got a name again after a period without one. Until then,
    /// the dead edge owned the inode.
    fn find_undeleted(&mut self) {
        let mut lives: BTreeMap<InodeId, Vec<&mut Version>> = BTreeMap::new();
        for version in self.versions.values_mut().flatten() {
            lives.entry(version.target).or_default().push(version);
        }
        for versions in lives.values_mut() {
            versions.sort_by_key(|version| version.created_at);
            for n in 1..versions.len() {
                let born = versions[n].created_at;
                if let Some((died_at, owned)) = versions[n - 1].died
                    && died_at < born
                    && (!owned || versions[n - 1].purged)
                {
                    versions[n - 1].died = Some((died_at, true));
                    versions[n - 1].undeleted = true;
                }
            }
        }
    }

    fn row(&mut self, shard: ShardId, key: &[u8], value: Bytes) -> Result<(), prost::DecodeError> {
        match Key::parse(key) {
            Some(Key::Directory(directory)) => {
                let row = pb::DirectoryRow::decode(value)?;
                self.directories.insert(directory, (InodeId(row.owner), row.uid));
                self.whole_since.insert(directory, Time(row.whole_since));
                self.removed_until.insert(directory, Time(row.removed_until.max(row.whole_since)));
            }
            Some(Key::Living(directory, name)) => {
                let row = pb::EdgeRow::decode(value)?;
                let edge = Edge { directory, name: Bytes::copy_from_slice(name) };
                if row.transaction != 0 {
                    self.locked.push((edge.clone(), row.transaction));
                }
                let target = InodeId(row.target);
                let created_at = Time(row.created_at);
                self.versions.entry(edge).or_default().push(Version::new(target, created_at, None));
            }
            Some(Key::Dead(directory, name, died_at)) => {
                let row = pb::DeadEdgeRow::decode(value)?;
                let edge = Edge { directory, name: Bytes::copy_from_slice(name) };
                let target = InodeId(row.target);
                let created_at = Time(row.created_at);
                let died = Some((died_at, row.owned));
                self.versions.entry(edge).or_default().push(Version::new(target, created_at, died));
            }
            Some(Key::File(file)) => {
                let row = pb::FileRow::decode(value)?;
                if row.nameless {
                    self.loans.nameless.insert(file);
                } else {
                    self.files.insert(file, FileFact { uid: row.uid, size: row.size });
                }
            }
            Some(Key::Pieces(file, _)) => {
                let lent = pb::PiecesRow::decode(value)?.pieces.into_iter().filter(|piece| piece.lender != 0);
                self.loans.needed.extend(lent.map(|piece| (InodeId(piece.lender), file)));
            }
            Some(Key::Loan(lender, borrower)) => {
                self.loans.made.insert((lender, borrower));
            }
            Some(Key::Span(file, _)) => {
                let span = pb::Span::decode(value)?;
                self.known_blocks.extend(span.all_blocks().map(|block| (block.block_service, block.block)));
                if span.is_object() {
                    self.objects.push((file, span));
                } else {
                    self.objects.extend(span.copy().map(|copy| (file, copy)));
                    let blocks = span.blocks.into_iter().flat_map(|blocks| blocks.blocks);
                    self.blocks.extend(blocks.map(|block| (file, block)));
                }
            }
            Some(Key::Eden(file)) => {
                let row = pb::EdenRow::decode(value)?;
                self.eden.push((file, row.expired));
                if !row.expired {
                    self.loans.pending.extend(row.lenders.iter().map(|&lender| (InodeId(lender), file)));
                }
                let pending = row.pending.and_then(|span| span.blocks).map(|blocks| blocks.blocks);
                let left = row.garbage.into_iter().chain(pending.into_iter().flatten());
                self.known_blocks.extend(left.map(|block| (block.block_service, block.block)));
            }
            Some(Key::Transaction(transaction, _)) => self.outcomes.push((shard, transaction.0)),
            _ => {}
        }
        Ok(())
    }

    /// Returns the id of the operation that created an inode.
    pub fn uid(&self, inode: InodeId) -> Option<u32> {
        match self.directories.get(&inode) {
            Some((_, uid)) => Some(*uid),
            None => match self.files.get(&inode) {
                Some(file) => Some(file.uid),
                None => self.purged.get(&inode).copied().flatten(),
            },
        }
    }

    /// Returns whether a file still has its contents, even if only for the files that borrow from it.
    pub fn is_stored(&self, file: InodeId) -> bool {
        self.files.contains_key(&file) || self.loans.nameless.contains(&file)
    }

    /// Returns whether an inode no longer exists from a user's point of view.
    pub fn is_gone(&self, inode: InodeId) -> bool {
        !self.directories.contains_key(&inode) && !self.files.contains_key(&inode)
    }

    /// Returns the target that the edge really had at an instant, including placeholders.
    pub fn then(&self, edge: &Edge, at: Time) -> Option<InodeId> {
        self.versions.get(edge)?.iter().find(|version| version.had_name(at)).map(|version| version.target)
    }

    /// Returns the edge's target at an instant according to history.
    pub fn at(&self, edge: &Edge, at: Time) -> Option<InodeId> {
        self.versions.get(edge)?.iter().find(|version| version.was_there(at)).map(|version| version.target)
    }

    /// Returns whether a read at an instant may find nothing although the edge had a target. This happens if
    /// the version was purged before its directory recorded purges, or together with the directory.
    pub fn may_be_missing(&self, edge: &Edge, at: Time) -> bool {
        let is_gone = self.purged.contains_key(&edge.directory);
        let missing =
            |version: &Version| version.purged && version.was_there(at) && (!version.noted || is_gone);
        self.versions.get(edge).is_some_and(|versions| versions.iter().any(missing))
    }
}
