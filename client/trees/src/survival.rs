//! Works out which failures the contents of one file survive, given the disks that work now.

use std::collections::{BTreeMap, BTreeSet};

use eggs_client::{Piece, Span};
use eggs_proto::pb::{BlockServiceInfo, Blocks, ClusterMapReply};
use eggs_proto::{InodeId, flags};
use futures_util::future::BoxFuture;

use crate::{About, Disks, Result, Trees};

/// A file that shares data with more files than this is not examined.
const SOURCES_MAX: usize = 256;

/// The failures that the contents of a file survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Survival {
    /// Too many of the file's disks are offline or lost to read it now.
    Unreadable,
    /// The file stays readable if any `drives` data drives fail, or any `hosts` hosts.
    Losses { drives: u32, hosts: u32 },
    /// The file is as safe as the cloud bucket that holds it.
    InBucket,
    /// The file has no blocks, so it is as safe as the metadata.
    InMetadata,
}

impl Survival {
    fn of_span(span: &Span, disks: &Disks) -> Survival {
        let Some(blocks) = &span.blocks else { return Survival::InMetadata };
        let working = working_disks(blocks, disks);
        let copy = span.copy_block().and_then(|copy| disks.get(copy.block_service));
        if copy.is_some_and(is_working) || working.iter().any(|disk| flags::is_bucket(disk.flags)) {
            return Survival::InBucket;
        }
        let Some(spare) = working.len().checked_sub(blocks.data as usize) else {
            return Survival::Unreadable;
        };
        Survival::Losses {
            drives: groups_to_spare(working.iter().map(|disk| drive(disk)), spare),
            hosts: groups_to_spare(working.iter().map(|disk| &disk.host), spare),
        }
    }

    /// Returns what a file survives if it needs both parts.
    fn and(self, other: Survival) -> Survival {
        match (self, other) {
            (
                Survival::Losses { drives, hosts },
                Survival::Losses { drives: other_drives, hosts: other_hosts },
            ) => Survival::Losses { drives: drives.min(other_drives), hosts: hosts.min(other_hosts) },
            _ => self.min(other),
        }
    }
}

/// Returns the disk of each block that can be read now.
fn working_disks<'a>(blocks: &Blocks, disks: &'a Disks) -> Vec<&'a BlockServiceInfo> {
    let known = blocks.blocks.iter().filter_map(|block| disks.get(block.block_service));
    known.filter(|disk| is_working(disk)).collect()
}

fn is_working(disk: &BlockServiceInfo) -> bool {
    flags::readable(disk.flags) && disk.flags & flags::STALE == 0
}

/// Identifies the physical drive of a disk. Several disks can be directories on one drive.
fn drive(disk: &BlockServiceInfo) -> (&str, u64) {
    let known = [disk.device, disk.shares_drive_with].into_iter().find(|&id| id != 0);
    (&disk.host, known.unwrap_or(disk.id))
}

/// Returns how many groups may fail, whichever they are, without losing more than `spare` blocks. `groups` has the
/// group of each block.
fn groups_to_spare<G: Ord>(groups: impl Iterator<Item = G>, spare: usize) -> u32 {
    let mut sizes = BTreeMap::<G, usize>::new();
    for group in groups {
        *sizes.entry(group).or_default() += 1;
    }
    let mut sizes: Vec<usize> = sizes.into_values().collect();
    sizes.sort_unstable();
    let mut left = spare;
    let mut failed = 0;
    while let Some(rest) = sizes.pop().and_then(|largest| left.checked_sub(largest)) {
        left = rest;
        failed += 1;
    }
    failed
}

/// Returns how many more hosts the shard of `file` can lose and still have a majority.
fn spare_replicas(map: &ClusterMapReply, file: InodeId) -> u32 {
    let shard = map.groups.iter().find(|group| group.group == u32::from(file.shard().0));
    let voters = shard.map_or(&[][..], |shard| &shard.voters);
    let alive = map.stores.iter().filter(|store| store.alive && voters.contains(&store.id)).count();
    alive.saturating_sub(voters.len() / 2 + 1) as u32
}

impl Trees {
    /// Returns which failures the contents of `file` survive, including the data that it shares with other files.
    /// Returns `None` if it shares data with hundreds of files. This does not read the blocks, so it does not
    /// notice damaged ones.
    pub fn survival(&self, file: InodeId) -> BoxFuture<'_, Result<Option<Survival>>> {
        Box::pin(async move {
            let about = format!("inode {file}");
            let map = self.client.cluster_map().await.about(&about)?;
            let metadata = Survival::Losses { drives: u32::MAX, hosts: spare_replicas(&map, file) };
            let disks = Disks::of(map);
            let mut survival = Survival::InMetadata;
            let mut seen = BTreeSet::from([file]);
            let mut waiting = vec![file];
            while let Some(file) = waiting.pop() {
                let (pieces, spans) =
                    tokio::try_join!(self.client.pieces(file), self.client.spans(file)).about(&about)?;
                survival =
                    spans.iter().map(|span| Survival::of_span(span, &disks)).fold(survival, Survival::and);
                let sources = pieces.iter().filter_map(|&Piece { source, .. }| Some(source?.0));
                waiting.extend(sources.filter(|&source| seen.insert(source)));
                if seen.len() > SOURCES_MAX {
                    return Ok(None);
                }
            }
            Ok(Some(if matches!(survival, Survival::Losses { .. }) {
                survival.and(metadata)
            } else {
                survival
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::Block;

    use super::*;

    /// Returns what a span with four data blocks survives. Each block is on a disk with this host, device and flags.
    fn survival(places: [(&str, u64, u32); 6]) -> Survival {
        let disk = |((host, device, flags), id): ((&str, u64, u32), u64)| BlockServiceInfo {
            id,
            host: host.to_owned(),
            device,
            flags,
            ..BlockServiceInfo::default()
        };
        let block_services = places.into_iter().zip(1..).map(disk).collect();
        let blocks = (1..=6).map(|block_service| Block { block_service, ..Block::default() }).collect();
        let span = Span {
            blocks: Some(Blocks { data: 4, parity: 2, blocks, ..Blocks::default() }),
            ..Span::default()
        };
        Survival::of_span(&span, &Disks::of(ClusterMapReply { block_services, ..ClusterMapReply::default() }))
    }

    #[test]
    fn shared_and_offline_drives_lower_what_a_file_survives() {
        let mut places = [("a", 1, 0), ("a", 2, 0), ("b", 1, 0), ("b", 2, 0), ("c", 1, 0), ("c", 2, 0)];
        assert_eq!(survival(places), Survival::Losses { drives: 2, hosts: 1 });
        assert_eq!(survival([("a", 1, 0); 6]), Survival::Losses { drives: 0, hosts: 0 });
        places[0].2 = flags::STALE;
        assert_eq!(survival(places), Survival::Losses { drives: 1, hosts: 0 });
        places[1].2 = flags::STALE;
        places[2].2 = flags::STALE;
        assert_eq!(survival(places), Survival::Unreadable);
    }
}
