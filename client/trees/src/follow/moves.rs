//! Replays the source's moves at the destination, so that moved files are not sent again.
//!
//! This is only an optimization: the sync that follows compares whatever was moved, and copies whatever could
//! not be moved. The old path of a move is looked up in the destination's history, so the order of the moves
//! hardly matters, and no move is applied twice.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{Client, Directory, MoreAttributes, Replace};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use super::record::CompletedRound;
use super::replica::FollowDestination;
use crate::diff::Matching;
use crate::error::{unless_missing, unless_refused};
use crate::run::OperationRun;
use crate::transfer::destination::make_or_find;
use crate::{About, ClusterPath, Difference, Error, Event, Result, TreePath, Trees};

/// Maximum number of moves replayed per sync round, counted separately for files and directories. Further
/// moved entries are copied.
const MOVES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct ReplayedMoves {
    /// Number of moves that were applied.
    pub(super) count: u64,
    /// Maps each moved source directory to its copy.
    pub(super) directories: HashMap<InodeId, InodeId>,
    pub(super) search_took: Duration,
}

struct SourceMove {
    from: TreePath,
    to: TreePath,
    original: InodeId,
}

/// Replays at the destination the moves made below `top` in the source, between the last `complete` sync
/// round and the instant `at`.
pub(super) async fn repeat(
    trees: &Trees,
    source: &Client,
    top: &ClusterPath,
    replica: &FollowDestination,
    complete: &CompletedRound,
    at: Time,
) -> Result<ReplayedMoves> {
    let run = OperationRun::new(trees);
    let began = Instant::now();
    let found = find(&run, source, top, [complete.at(), at]).await?;
    let mut mover = Mover {
        client: &trees.client,
        top: replica.directory(),
        depth: top.components().count(),
        then: complete.ended(),
        old_parent: None,
        new_parent: None,
        displaced: HashMap::new(),
        leaving: found.iter().filter_map(|one| one.from.name()).map(Bytes::copy_from_slice).collect(),
        moves: ReplayedMoves { search_took: began.elapsed(), ..ReplayedMoves::default() },
    };
    for one in found {
        run.check_not_stopped()?;
        unless_refused(mover.make(&one).await).about(&one.to)?;
    }
    Ok(mover.moves)
}

/// Finds the moves between two instants. Directories come first, and each precedes the directories that end
/// up inside it.
async fn find(
    run: &OperationRun,
    source: &Client,
    top: &ClusterPath,
    instants: [Time; 2],
) -> Result<Vec<SourceMove>> {
    let found = Arc::new(Mutex::new((Vec::new(), Vec::new())));
    let noted = found.clone();
    let trees = Trees::new(source).observer(move |event: Event<'_>| {
        let Event::Differs(Difference { moved_from: Some(from), path, inode, .. }) = event else { return };
        let (directories, files) = &mut *noted.lock();
        let moves = if inode.is_directory() { directories } else { files };
        if moves.len() < MOVES_MAX {
            moves.push(SourceMove { from: from.clone(), to: path.clone(), original: *inode });
        }
    });
    match trees.diff_by(top, instants, Matching::Inodes).await.map_err(Error::from) {
        Ok(_) => {}
        Err(error) if error.is_transient() => return Err(error),
        Err(error) => {
            let why = format!("{}, so moved files may be copied again", error.reason());
            run.report(Event::Skipped(&Error::refused(error.subject(), why)))?;
        }
    }
    let (mut directories, files) = std::mem::take(&mut *found.lock());
    directories.sort_by_cached_key(|one| one.to.to_bytes());
    directories.extend(files);
    Ok(directories)
}

/// A destination directory, together with its path components relative to the root of the mirrored tree.
type Parent = (Vec<Bytes>, Directory);

struct Mover<'a> {
    client: &'a Client,
    top: &'a Directory,
    /// Number of components in the source's path.
    depth: usize,
    /// An instant at which the moved entries were still at their old paths in the destination.
    then: Time,
    /// The cached parent directories of the last move, which the next move often shares.
    old_parent: Option<Parent>,
    new_parent: Option<Parent>,
    /// Current locations of entries that were displaced because a move needed their name.
    displaced: HashMap<InodeId, (Directory, Bytes)>,
    /// The final path components of the old paths of all moves.
    leaving: HashSet<Bytes>,
    moves: ReplayedMoves,
}

impl Mover<'_> {
    async fn make(&mut self, one: &SourceMove) -> eggs_client::Result<()> {
        let (old_way, old_name) = self.split(&one.from);
        let old_parent = self.old_parent(old_way).await?;
        let copy = old_parent.at(self.then).lookup(&old_name).await?.inode;
        let (new_way, name) = self.split(&one.to);
        let parent = self.new_parent(new_way).await?;
        let there = unless_missing(parent.lookup(&name).await)?.map(|there| there.inode);
        if there != Some(copy) {
            let (from, from_name) = self.displaced.remove(&copy).unwrap_or((old_parent, old_name));
            if from.lookup(&from_name).await?.inode != copy {
                return Ok(());
            }
            match there {
                None => drop(from.rename_to(&from_name, &parent, &name, Replace::Refuse).await?),
                Some(other)
                    if !other.is_directory() && !copy.is_directory() && !self.leaving.contains(&name) =>
                {
                    from.rename_to(&from_name, &parent, &name, Replace::File).await?;
                }
                // Swap with the entry that has the target name, because that entry may have a move of its
                // own, as in log rotation. If it has none, the sync removes it.
                Some(other) => {
                    from.exchange(&from_name, &parent, &name).await?;
                    self.displaced.insert(other, (from, from_name));
                }
            }
            self.moves.count += 1;
        }
        if one.original.is_directory() {
            self.moves.directories.insert(one.original, copy);
        }
        Ok(())
    }

    /// Splits a source path into its parent's components, relative to the root of the mirrored tree, and its
    /// final name.
    fn split(&self, path: &TreePath) -> (Vec<Bytes>, Bytes) {
        let path = path.to_bytes();
        let names = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty());
        let mut way = names.skip(self.depth).map(Bytes::copy_from_slice).collect::<Vec<_>>();
        let name = way.pop().unwrap_or_default();
        (way, name)
    }

    /// Resolves the old parent of a move. Like [`Mover::new_parent`], this does not follow links, because
    /// they may lead out of the destination.
    async fn old_parent(&mut self, way: Vec<Bytes>) -> eggs_client::Result<Directory> {
        if let Some((_, known)) = self.old_parent.as_ref().filter(|(known, _)| *known == way) {
            return Ok(known.clone());
        }
        let mut directory = self.top.clone();
        for name in &way {
            let found = directory.at(self.then).lookup(name).await?;
            directory =
                self.client.directory_with(found.inode, found.policies, String::from_utf8_lossy(name))?;
        }
        self.old_parent = Some((way, directory.clone()));
        Ok(directory)
    }

    /// Resolves the new parent of a move. Missing directories are created as private until the sync sets
    /// their attributes.
    async fn new_parent(&mut self, way: Vec<Bytes>) -> eggs_client::Result<Directory> {
        if let Some((_, known)) = self.new_parent.as_ref().filter(|(known, _)| *known == way) {
            return Ok(known.clone());
        }
        let mut directory = self.top.clone();
        for name in &way {
            directory = match unless_missing(directory.lookup(name).await)? {
                Some(found) => {
                    self.client.directory_with(found.inode, found.policies, String::from_utf8_lossy(name))?
                }
                None => {
                    let private = self.client.own_attributes(0o700);
                    make_or_find(&directory, name, private, MoreAttributes::default()).await?
                }
            };
        }
        self.new_parent = Some((way, directory.clone()));
        Ok(directory)
    }
}
