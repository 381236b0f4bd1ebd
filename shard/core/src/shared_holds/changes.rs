//! Determines the directories in which a command may change something that a read delegation (shared hold)
//! covers (HO-10).
//!
//! A delegation covers the living names of a directory, and the attributes of the inodes whose
//! [home](super::home) is that directory. It does not cover deleted entries, totals, spans, keys or locks,
//! nor the purging of an inode without a living name. The janitor's routine work therefore recalls no
//! delegations.

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError};
use eggs_proto::limits::MKDIR_NAMES_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId, Time, pb};

use super::homes;
use crate::context::{check_name, local, local_directory};
use crate::rights::Rights;
use crate::schema;

/// The directories and files that a command may change, based on the state on which it is prepared.
#[derive(Debug, Default)]
pub struct CommandChanges {
    /// The affected directories, all of which are on the command's shard.
    pub directories: BTreeSet<InodeId>,
    /// The subset of `directories` that a lookup depends on: those in `searched`, and those whose read
    /// delegations cover the changed files (their homes).
    pub(super) looked_at: BTreeSet<InodeId>,
    /// The directories in which a name was looked up.
    pub(super) searched: BTreeSet<InodeId>,
    /// Set if the command changes a file that no directory's read delegation covers yet (it has no home),
    /// although an earlier command may give the file such a directory.
    pub(super) has_homeless: bool,
    /// The files that the command may change, or their hidden directories (anchors). No read delegation
    /// covers their hard links until the command is applied.
    pub(super) files: BTreeSet<InodeId>,
    /// Set if the command changes a hard link that a read delegation covers, other than through the link's
    /// name. The writer then cannot know which cached name to invalidate.
    pub(super) recalls_writer: bool,
}

/// A directory, inode or name that an operation changes. Targets on other shards are ignored.
#[derive(Debug, Clone, Copy)]
enum ChangeTarget<'a> {
    /// The names or the attributes of a directory.
    Directory(u64),
    /// The attributes of an inode, or the directory whose read delegation covers them (its home).
    Inode(u64),
    /// A directory, and the inode that a name in it leads to.
    Name(u64, &'a [u8]),
    /// Like `Name`, but for a name that was deleted at the given instant.
    Death(u64, &'a [u8], u64),
    /// A file version that is being replaced. If the file has hard links, the new version goes to its hidden
    /// directory (anchor).
    Version(u64),
    /// A link that gained or lost its name at the given instant.
    Mark(u64, u64),
    /// A hard link, and the directory whose totals include it from now on.
    Count(u64, u64),
}

/// Finds the directories and files that a command may change. An operation that refers to an inode outside
/// the caller's access areas is refused here already, so that it recalls no read delegations.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn of(
    shard: ShardId,
    view: &dyn Table,
    command: &mut pb::ShardCommand,
) -> Result<CommandChanges, TableError> {
    let mut search =
        ChangeCollector { shard, view, changes: CommandChanges::default(), made: BTreeSet::new() };
    let mut found = Vec::new();
    let mut refusals = Vec::new();
    for (index, chosen) in command.ops.iter().enumerate().filter(|(_, chosen)| chosen.refused.is_none()) {
        let Some(op) = chosen.op.as_ref().and_then(|op| op.op.as_ref()) else { continue };
        found.clear();
        subjects(op, &mut found);
        let rights = command.reach.as_ref().map(|reach| Rights { reach, role: op.needs().role });
        if let Some(rights) = rights
            && names_foreign(view, rights, &found)?
        {
            refusals.push((index, rights.refusal()));
            continue;
        }
        found.iter().try_for_each(|&subject| search.add(subject))?;
        search.made.extend(chosen.queued.map(|queued| queued.inode));
    }
    for (index, refusal) in refusals {
        command.ops[index].refused = Some(refusal);
    }
    Ok(search.changes)
}

fn names_foreign(
    view: &dyn Table,
    rights: Rights<'_>,
    subjects: &[ChangeTarget<'_>],
) -> Result<bool, TableError> {
    for &subject in subjects {
        let id = match subject {
            ChangeTarget::Directory(id)
            | ChangeTarget::Inode(id)
            | ChangeTarget::Name(id, _)
            | ChangeTarget::Death(id, ..)
            | ChangeTarget::Mark(id, _)
            | ChangeTarget::Count(id, _) => id,
            ChangeTarget::Version(id) => match homes::file_row(view, InodeId(id))? {
                Some(row) if row.anchor != 0 => row.anchor,
                _ => continue,
            },
        };
        if rights.is_foreign(view, id)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Collects the directories, inodes and names that an operation changes. The match has no wildcard, so a new
/// operation does not compile until it is listed here.
fn subjects<'a>(op: &'a Op, found: &mut Vec<ChangeTarget<'a>>) {
    use ChangeTarget::{Count, Death, Directory, Inode, Mark, Name, Version};
    match op {
        Op::LinkEden(op) if op.parks => {}
        Op::LinkEden(pb::LinkEden { directory, expected, .. })
        | Op::PutSmall(pb::PutSmall { directory, expected, .. }) => {
            found.push(Directory(*directory));
            if *expected != 0 { found.push(Version(*expected)); }
        }
        Op::Unlink(pb::Unlink { directory, .. })
        | Op::LocalMkdir(pb::LocalMkdir { parent: directory, .. })
        | Op::SetPolicy(pb::SetPolicy { directory, .. })
        | Op::SetRetention(pb::SetRetention { directory, .. })
        | Op::SetSharing(pb::SetSharing { directory, .. })
        | Op::SetTiers(pb::SetTiers { directory, .. })
        | Op::SetSuccessor(pb::SetSuccessor { directory, .. })
        // Granting a write delegation counts as a change, because its holder acknowledges changes before the
        // shard has them.
        | Op::TakeHold(pb::TakeHold { directory, .. })
        // Counting entries records the directory in the rows of old files, which brings them under that
        // directory's read delegations.
        | Op::CountEntries(pb::CountEntries { directory })
        | Op::DiscardDirectory(pb::DiscardDirectory { directory, .. })
        | Op::RemoveDirectory(pb::RemoveDirectory { directory, .. })
        | Op::ReviveDirectory(pb::ReviveDirectory { directory, .. })
        | Op::SetOwner(pb::SetOwner { directory, .. })
        | Op::LockEdge(pb::LockEdge { directory, .. }) => found.push(Directory(*directory)),
        Op::SetQuota(op) => found.push(Directory(op.quota.unwrap_or_default().directory)),
        Op::SetOwners(op) => found.extend(op.owners.iter().map(|owned| Directory(owned.directory))),
        Op::DiscardDirectories(op) => {
            let made = op.names.len().min(MKDIR_NAMES_MAX) as u64;
            found.extend((0..=made).map(|n| Directory(op.directory.wrapping_add(n))));
        }
        Op::SetAttributes(pb::SetAttributes { inode, .. })
        | Op::MarkArea(pb::MarkArea { inode, .. })
        // Swapping the contents changes `hole_bytes`.
        | Op::SwapContents(pb::SwapContents { file: inode, .. }) => found.push(Inode(*inode)),
        Op::MarkLink(op) => found.push(Mark(op.link, op.at)),
        Op::CountIn(op) if InodeId(op.inode).is_directory() => {}
        Op::CountIn(op) if InodeId(op.inode).is_link() => found.push(Count(op.inode, op.directory)),
        Op::CountIn(op) => found.extend([Inode(op.inode), Directory(op.directory)]),
        Op::Rename(pb::Rename { directory, old_name: name, .. })
        | Op::LocalRmdir(pb::LocalRmdir { parent: directory, name, .. })
        | Op::UnlockEdge(pb::UnlockEdge { directory, name, .. })
        | Op::UnlinkEdge(pb::UnlinkEdge { directory, name, .. }) => found.push(Name(*directory, name)),
        Op::Exchange(op) => found.extend([Name(op.directory, &op.name), Name(op.directory, &op.other_name)]),
        Op::LocalMove(op) => found.extend([Name(op.old_directory, &op.old_name), Directory(op.new_directory)]),
        Op::LocalExchange(op) => {
            found.extend([Name(op.directory, &op.name), Name(op.other_directory, &op.other_name)]);
        }
        Op::HardLink(op) => found.extend([Inode(op.file), Directory(op.directory), Directory(op.new_directory)]),
        Op::LinkEdge(pb::LinkEdge { directory, name, target, .. })
        | Op::ExchangeEdge(pb::ExchangeEdge { directory, name, new_target: target, .. })
        | Op::SettleEdge(pb::SettleEdge { directory, name, new_target: target, .. }) => {
            found.extend([Name(*directory, name), Inode(*target)]);
        }
        Op::Undelete(pb::Undelete { directory, name, died_at, .. })
        | Op::UndeleteEdge(pb::UndeleteEdge { directory, name, died_at, .. }) => {
            found.push(Death(*directory, name, *died_at));
        }
        Op::DropVersion(op) => {
            if is_living(op.dropped.as_ref()) { found.push(Directory(op.directory)); }
            let revived = op.newest.as_ref().filter(|_| !op.revive_as.is_empty());
            found.extend(revived.map(|entry| Death(op.directory, &entry.name, entry.died_at)));
        }
        Op::LockVersion(op) => found.extend(is_living(op.entry.as_ref()).then_some(Directory(op.directory))),
        Op::AddMarker(_)
        | Op::StartEden(_)
        | Op::ExtendEden(_)
        | Op::CertifyEarly(_)
        | Op::ReplaceBlocks(_)
        | Op::AbandonEden(_)
        | Op::ExpireEden(_)
        | Op::Purge(_)
        | Op::Lend(_)
        | Op::ReturnLoans(_)
        | Op::TrustLoans(_)
        | Op::TakeNumbers(_)
        | Op::HoldFiles(_)
        | Op::ReleaseHolds(_)
        | Op::RecallHold(_)
        | Op::ReserveInodes(_)
        | Op::TakeLease(_)
        | Op::RenewLease(_)
        | Op::EndLease(_)
        | Op::ExpireLease(_)
        | Op::TakeReaderLease(_)
        | Op::EndReaderLease(_)
        | Op::ExpireReaderLease(_)
        | Op::SetLock(_)
        | Op::PutKey(_)
        | Op::RemoveKey(_)
        | Op::PlaceReplacements(_)
        | Op::SwapBlocks(_)
        | Op::SwapSpan(_)
        | Op::MoveToBlocks(_)
        | Op::RecordScrub(_)
        | Op::ForgetGarbage(_)
        | Op::Unmark(_)
        | Op::Collect(_)
        | Op::Visited(_)
        | Op::CollectAttributes(_)
        | Op::TellTotals(_)
        | Op::Told(_)
        | Op::ForgetTransactions(_)
        | Op::SetLevel(_)
        | Op::CountSpans(_)
        | Op::SkipNumbers(_)
        | Op::CreateDirectory(_)
        | Op::CreateDirectories(_)
        | Op::LockDirectory(_)
        | Op::UnlockDirectory(_)
        | Op::LockDeadEdge(_)
        | Op::FreeDeadEdge(_)
        | Op::PurgeDeadEdge(_)
        | Op::PurgeFile(_)
        | Op::PurgeDirectory(_) => {}
    }
}

fn is_living(entry: Option<&pb::VersionEntry>) -> bool {
    entry.is_some_and(|entry| entry.died_at == 0)
}

struct ChangeCollector<'a> {
    shard: ShardId,
    view: &'a dyn Table,
    changes: CommandChanges,
    /// The reserved inodes that earlier operations create. The directories whose read delegations cover them
    /// are already in `directories`.
    made: BTreeSet<u64>,
}

impl ChangeCollector<'_> {
    fn add(&mut self, subject: ChangeTarget<'_>) -> Result<(), TableError> {
        let target = match subject {
            ChangeTarget::Directory(id) => local_directory(self.shard, id).ok().map(|directory| directory.0),
            ChangeTarget::Inode(id) => Some(id),
            ChangeTarget::Name(id, name) => {
                let Some(directory) = self.search(id, name) else { return Ok(()) };
                let edge: Option<pb::EdgeRow> = schema::get(self.view, &schema::living_key(directory, name))?;
                // Skip hard links. If the file has a link here, only this directory's read delegation can
                // cover it.
                edge.map(|edge| edge.target).filter(|&target| !InodeId(target).is_link())
            }
            ChangeTarget::Death(id, name, died_at) => {
                let Some(directory) = self.search(id, name) else { return Ok(()) };
                let key = schema::dead_key(directory, name, Time(died_at));
                let edge: Option<pb::DeadEdgeRow> = schema::get(self.view, &key)?;
                edge.map(|edge| edge.target)
            }
            ChangeTarget::Version(id) => return self.add_version(InodeId(id)),
            // Ignore a link update that is already recorded. The garbage collector repeats such updates, and
            // they change nothing.
            ChangeTarget::Mark(id, at) => {
                homes::file_row(self.view, InodeId(id))?.filter(|row| row.changed_at < at).map(|_| id)
            }
            ChangeTarget::Count(id, directory) => return self.add_count(InodeId(id), InodeId(directory)),
        };
        target.map_or(Ok(()), |target| self.add_home(target))
    }

    /// Adds a directory in which a name is looked up. Returns `None` if the operation will be refused.
    fn search(&mut self, id: u64, name: &[u8]) -> Option<InodeId> {
        check_name(name).ok()?;
        let directory = local_directory(self.shard, id).ok()?;
        self.changes.directories.insert(directory);
        self.changes.looked_at.insert(directory);
        self.changes.searched.insert(directory);
        Some(directory)
    }

    fn add_home(&mut self, id: u64) -> Result<(), TableError> {
        let Ok(inode) = local(self.shard, id) else { return Ok(()) };
        if inode.is_anchor() {
            return self.add_anchor(inode);
        }
        if inode.is_directory() {
            self.changes.directories.insert(inode);
            return Ok(());
        }
        let row = homes::file_row(self.view, inode)?;
        if let Some(row) = row.as_ref().filter(|row| row.anchor != 0) {
            return self.add_anchor(InodeId(row.anchor));
        }
        self.changes.files.insert(inode);
        match row.as_ref().and_then(|row| homes::counted_in(inode, row)) {
            Some(home) => {
                self.changes.directories.insert(home);
                self.changes.looked_at.insert(home);
            }
            None => self.changes.has_homeless |= row.is_some() || !self.made.contains(&id),
        }
        Ok(())
    }

    fn add_anchor(&mut self, anchor: InodeId) -> Result<(), TableError> {
        self.changes.files.insert(anchor);
        if let Some(only) = homes::only_name(self.view, anchor)? {
            self.changes.directories.insert(only.home);
            self.changes.recalls_writer = true;
        }
        Ok(())
    }

    fn add_version(&mut self, version: InodeId) -> Result<(), TableError> {
        if let Some(row) = homes::file_row(self.view, version)?.filter(|row| row.anchor != 0) {
            return self.add_anchor(InodeId(row.anchor));
        }
        // Record the version too, because an earlier in-flight command may move it into a hidden directory
        // for hard links (anchor).
        self.changes.files.insert(version);
        Ok(())
    }

    /// Adds the changes caused by counting a hard link in a directory's totals. The janitor counts each new
    /// link in the directory that it is already in, which recalls no read delegations.
    fn add_count(&mut self, link: InodeId, directory: InodeId) -> Result<(), TableError> {
        let Some(row) = homes::file_row(self.view, link)? else { return Ok(()) };
        self.changes.files.insert(InodeId(row.anchor));
        let home = homes::home(self.view, link)?;
        self.changes.directories.extend(home.filter(|&home| home != directory));
        Ok(())
    }
}
