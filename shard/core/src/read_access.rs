//! Read access control for callers with grants (AR-2, ADR 0055). An inode's current list of access areas
//! decides, regardless of the instant that is read.
//!
//! A forbidden read of a single inode is refused before it runs. Other reads run, and everything outside the
//! caller's areas (foreign) is then removed from their replies.
//!
//! The ancestor directories of a caller's areas are its [`ways`]. They show their policies, their quota
//! usage, and the names that lead to the areas. A path walk that leaves them gets the same refusal whether or
//! not the name exists (AR-3). Any other directory, accessed by id, shows only its parents and its storage
//! policies, which the writer of a hard link needs (JA-14).
//!
//! An access token issued below feature level 4 lists no ancestors. Its user can walk through all
//! directories, as if they had mode 0711.

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::access::Role;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::context::OpError;
use crate::edges::{Lookup, resolve};
use crate::rights::Rights;
use crate::{areas, schema};

mod ways;

/// The mode reported for directories outside the caller's access areas.
const WALK_ONLY: u32 = 0o711;
/// The mode reported for the ancestor directories of the caller's access areas.
const READ_ONLY: u32 = 0o555;

/// Answers a read of `shard` by calling `read`, restricted to what the caller's grants (`reach`) allow.
/// `views` provides the shards that `read` uses.
///
/// # Errors
/// Fails only if the state cannot be read. All other errors are returned as replies.
pub fn within<'a, T: Table + ?Sized + 'a>(
    reach: Option<&pb::Reach>,
    views: impl Fn(ShardId) -> Option<&'a T>,
    shard: ShardId,
    op: &Op,
    read: impl FnOnce() -> Result<Reply, TableError>,
) -> Option<Result<Reply, TableError>> {
    let view = views(shard)?;
    let Some(reach) = reach else { return Some(read()) };
    let sight =
        ReadAccessFilter { rights: Rights { reach, role: Role::Reader }, views: &views, view: &ByRef(view) };
    Some(match sight.answer(shard, op, read) {
        Ok(reply) => Ok(reply),
        Err(OpError::Refused(error)) => Ok(Reply::Error(error)),
        Err(OpError::Failed(error)) => Err(error),
    })
}

struct ReadAccessFilter<'a, 'r, T: ?Sized> {
    rights: Rights<'r>,
    views: &'r dyn Fn(ShardId) -> Option<&'a T>,
    /// The view of the shard that received the request.
    view: &'r dyn Table,
}

impl<'a, T: Table + ?Sized + 'a> ReadAccessFilter<'a, '_, T> {
    fn answer(
        &self,
        shard: ShardId,
        op: &Op,
        read: impl FnOnce() -> Result<Reply, TableError>,
    ) -> Result<Reply, OpError> {
        if let Op::List(op) = op
            && (!op.dead || ways::asks_for_predecessors(op))
            && self.is_on_way(op.directory)
            && self.is_foreign(op.directory)?
        {
            return self.list_way(shard, op).map(Reply::List);
        }
        self.check(op)?;
        crate::unchecked::check_answer(self.views, self.rights, op, self.show(op, read()?)?)
    }

    fn refuse_if(&self, is_foreign: bool) -> Result<(), OpError> {
        if is_foreign { Err(self.rights.refusal().into()) } else { Ok(()) }
    }

    /// Returns true if the inode is known here and the caller may not read it.
    fn is_foreign(&self, inode: u64) -> Result<bool, TableError> {
        (self.views)(InodeId(inode).shard())
            .map_or(Ok(false), |view| self.rights.is_foreign(&ByRef(view), inode))
    }

    /// Returns true if the inode is known here and the caller may read it.
    fn is_own(&self, inode: u64) -> Result<bool, TableError> {
        let Some(view) = (self.views)(InodeId(inode).shard()) else { return Ok(false) };
        Ok(areas::of(&ByRef(view), InodeId(inode))?.is_some_and(|areas| self.rights.covers(&areas)))
    }

    /// Returns whether the inode is a hard link on this shard to a file that the caller may read.
    fn is_link_of_own(&self, inode: u64) -> Result<bool, TableError> {
        if !InodeId(inode).is_link() {
            return Ok(false);
        }
        let row: Option<pb::FileRow> = schema::get(self.view, &schema::file_key(InodeId(inode)))?;
        row.map_or(Ok(false), |row| self.is_own(row.anchor))
    }

    fn check(&self, op: &Op) -> Result<(), OpError> {
        let rights = self.rights;
        let view = self.view;
        match op {
            Op::List(pb::List { directory, .. })
            | Op::ListKeys(pb::ListKeys { directory, .. })
            | Op::ListChildren(pb::ListChildren { directory, .. })
            | Op::AwaitChange(pb::AwaitChange { lease: 0, directory, .. }) => {
                rights.check(view, &[*directory])
            }
            Op::AwaitChange(op) => rights.check_lease(view, op.lease),
            Op::ListLoans(op) => rights.check(view, &[op.lender]),
            Op::GetSpans(pb::GetSpans { file, .. }) | Op::GetPieces(pb::GetPieces { file, .. }) => {
                self.refuse_if(self.is_foreign(*file)? && !rights.may_borrow(view, *file)?)
            }
            Op::TestLock(op) => {
                self.refuse_if(!rights.has_identity(view, op.lock.unwrap_or_default().identity)?)
            }
            // No check is needed here: `StatEden` requires the writer's cookie, and `GetPlaces` reveals no
            // more than `Stat`.
            Op::StatEden(_) | Op::GetPlaces(_) => Ok(()),
            Op::Walk(_)
            | Op::Stat(_)
            | Op::OpenMany(_)
            | Op::GetSharing(_)
            | Op::GetTotals(_)
            | Op::ListUntold(_) => Ok(()),
            // Refuse by default, so that a new operation is denied until it is listed here.
            _ => self.refuse_if(true),
        }
    }

    fn show(&self, op: &Op, mut reply: Reply) -> Result<Reply, OpError> {
        match (&mut reply, op) {
            (Reply::Walk(walk), Op::Walk(op)) => self.walk(op, walk)?,
            // Reporting that a directory is delegated would reveal that it exists.
            (Reply::Error(error), Op::Walk(_)) if error.held != 0 => {
                self.refuse_if(self.is_hidden(error.held)?)?;
            }
            (Reply::GetPlaces(places), _) => {
                for place in &mut places.directories {
                    if self.is_hidden(place.directory)? {
                        place.retention = None;
                        place.keeps_all = false;
                    }
                }
            }
            (Reply::Stat(stat), _) => self.attributes(&mut stat.attributes)?,
            (Reply::OpenMany(many), _) => many.inodes.iter_mut().for_each(|opened| self.opened(opened)),
            (Reply::GetSharing(sharing), _) => {
                for file in sharing.files.iter_mut().filter(|file| file.file != 0) {
                    if !self.is_own(file.file)? {
                        *file = pb::FileSharing::default();
                    }
                }
            }
            (Reply::List(list), Op::List(op)) => {
                self.entries(op.directory, &mut list.entries)?;
                keep(&mut list.ahead, |listed| self.is_own(listed.directory))?;
                for listed in &mut list.ahead {
                    self.entries(listed.directory, &mut listed.entries)?;
                }
            }
            (Reply::GetTotals(totals), _) => {
                for report in std::mem::take(&mut totals.reports) {
                    totals.reports.extend(if self.is_own(report.inode)? {
                        Some(report)
                    } else if self.is_link_of_own(report.inode)? {
                        // Writers need the policies of all names of a file (JA-14).
                        let pb::TotalsReport { inode, counted_in, .. } = report;
                        Some(pb::TotalsReport { inode, counted_in, ..Default::default() })
                    } else if self.is_hidden(report.inode)? {
                        None
                    } else {
                        of_quota(report)
                    });
                }
            }
            (Reply::ListUntold(unpropagated), _) => {
                keep(&mut unpropagated.untold, |report| self.is_own(report.inode))?;
                keep(&mut unpropagated.awaited, |child| self.is_own(child.directory))?;
            }
            _ => {}
        }
        Ok(reply)
    }

    fn walk(&self, op: &pb::Walk, walk: &mut pb::WalkReply) -> Result<(), OpError> {
        if let Some((mut second, op)) = walk.second.take().zip(op.second.as_deref()) {
            match self.walk(op, &mut second) {
                Ok(()) => walk.second = Some(second),
                Err(OpError::Refused(_)) => {}
                Err(failed) => return Err(failed),
            }
        }
        if InodeId(walk.inode).is_directory() {
            self.refuse_if(walk.stopped.is_some() && self.is_foreign(walk.inode)?)?;
            self.refuse_if(self.has_ways() && self.leaves_ways(op, walk)?)?;
            if self.is_hidden(walk.inode)? {
                walk.policies = walk.policies.take().map(of_storage);
            }
        } else {
            self.refuse_if(self.is_foreign(walk.directory)? || self.is_foreign(walk.inode)?)?;
        }
        self.attributes(&mut walk.attributes)
    }

    /// Returns whether a path walk that ends at a directory traversed a name that must be hidden from the
    /// caller. Always false if the walk ends inside one of the caller's access areas, even if an ancestor was
    /// moved after the access token was issued.
    fn leaves_ways(&self, op: &pb::Walk, walk: &pb::WalkReply) -> Result<bool, TableError> {
        if self.is_own(walk.inode)? {
            return Ok(false);
        }
        let (walked, rest) = op.components.split_at((walk.consumed as usize).min(op.components.len()));
        if let Some(locked) = rest.first().filter(|_| walk.locked_by != 0) {
            let directory = InodeId(walk.inode);
            let Some(view) = (self.views)(directory.shard()) else { return Ok(true) };
            let Lookup::Edge(seen) = resolve(&ByRef(view), directory, locked, Time(op.at))? else {
                return Ok(true);
            };
            return Ok(!self.leads_on(walk.inode, locked, seen.target.0)?);
        }
        let Some(last) = walked.last() else { return Ok(false) };
        Ok(!self.is_own(walk.directory)? && !self.leads_on(walk.directory, last, walk.inode)?)
    }

    fn attributes(&self, attributes: &mut Option<pb::Attributes>) -> Result<(), OpError> {
        let Some(foreign) = attributes.take_if(|found| !self.rights.covers(&found.areas)) else {
            return Ok(());
        };
        let pb::Attributes { inode, parent, policies, areas, .. } = foreign;
        let bare = pb::Attributes { inode, parent, mode: WALK_ONLY, ..Default::default() };
        *attributes = Some(if self.is_on_way(inode) {
            pb::Attributes { policies, areas, mode: READ_ONLY, ..bare }
        } else if self.has_ways() {
            pb::Attributes { policies: policies.map(of_storage), ..bare }
        } else {
            pb::Attributes { policies, areas, ..bare }
        });
        self.refuse_if(!InodeId(inode).is_directory())
    }

    /// Filters the reply for an opened inode. If the inode is outside the caller's access areas, a ticket for
    /// it as a source of shared data reveals only its contents.
    fn opened(&self, opened: &mut pb::Opened) {
        let Some(foreign) = opened.attributes.take_if(|found| !self.rights.covers(&found.areas)) else {
            return;
        };
        let pb::Attributes { inode, size, crc, own_size, .. } = foreign;
        if self.rights.reach.lenders.binary_search(&inode).is_ok() {
            opened.attributes = Some(pb::Attributes { inode, size, crc, own_size, ..Default::default() });
        } else {
            *opened = pb::Opened { error: Some(self.rights.refusal()), ..Default::default() };
        }
    }

    /// Removes details about inodes outside the caller's access areas from entries. Before the directory was
    /// marked as part of an area, inodes could move between it and outside directories.
    fn entries(&self, directory: u64, entries: &mut [pb::Entry]) -> Result<(), TableError> {
        let row: Option<pb::DirectoryRow> =
            schema::get(self.view, &schema::directory_key(InodeId(directory)))?;
        let marked_at = row.map_or(0, |row| row.marked_at);
        for entry in entries {
            entry.attributes.take_if(|found| !self.rights.covers(&found.areas));
            for (other, at) in [(&mut entry.came_from, entry.created_at), (&mut entry.went_to, entry.died_at)]
            {
                if let Some(name) = other.as_ref().filter(|_| at <= marked_at)
                    && !self.is_own(name.directory)?
                {
                    *other = None;
                }
            }
        }
        Ok(())
    }
}

/// Returns only the policies that determine how data is protected.
fn of_storage(all: pb::Policies) -> pb::Policies {
    let tiers = pb::Tiers::of(&all).if_set();
    let retention = tiers.map(|_| pb::Retention { tiers, ..Default::default() });
    pb::Policies { span: all.span, block: all.block, stripe: all.stripe, retention, ..Default::default() }
}

/// Reduces the totals report of a directory outside the caller's access areas to the quota information that
/// writers below it need.
fn of_quota(report: pb::TotalsReport) -> Option<pb::TotalsReport> {
    let pb::Totals { files, symlinks, directories, bytes, .. } = report.totals.unwrap_or_default();
    let totals = Some(pb::Totals { files, symlinks, directories, bytes, ..Default::default() });
    let pb::TotalsReport { inode, version, quota, .. } = report;
    quota.map(|_| pb::TotalsReport { inode, totals, version, quota, ..Default::default() })
}

/// Like `Vec::retain`, but with a fallible predicate.
fn keep<I>(items: &mut Vec<I>, is_kept: impl Fn(&I) -> Result<bool, TableError>) -> Result<(), TableError> {
    for item in std::mem::take(items) {
        if is_kept(&item)? {
            items.push(item);
        }
    }
    Ok(())
}
