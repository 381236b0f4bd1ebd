//! Write access control for callers with grants (AR-2, ADR 0055). [`crate::read_access`] covers reads.
//!
//! The caller's [`pb::Reach`] is part of the command, and is compared with the rows when the command is
//! applied, because the leader may not have the rows yet when it prepares the command. An inode without a row
//! passes the check, and the operation then finds nothing to change.

use eggs_machine::{Table, TableError};
use eggs_proto::access::{Caller, Role, granted};
use eggs_proto::pb::write_op::Op;
use eggs_proto::retention::{LOCKED, Word};
use eggs_proto::ticket::writing_area;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{ApplyContext, OpError};
use crate::{areas, schema};

/// A caller's access limits (`reach`), and the role that its operation requires.
#[derive(Clone, Copy)]
pub(crate) struct Rights<'a> {
    pub reach: &'a pb::Reach,
    pub role: Role,
}

impl Rights<'_> {
    pub fn covers(self, areas: &[u64]) -> bool {
        granted(&self.reach.grants, areas) >= self.role
    }

    /// Returns true if this shard has the inode and the caller lacks the required role for it.
    pub fn is_foreign(self, view: &dyn Table, inode: u64) -> Result<bool, TableError> {
        Ok(areas::of(view, InodeId(inode))?.is_some_and(|areas| !self.covers(&areas)))
    }

    pub fn refusal(self) -> pb::Error {
        Caller::refusal_in_area(&self.reach.user, ShardError::Unauthorized.bare(), self.role)
    }

    pub fn check(self, view: &dyn Table, inodes: &[u64]) -> Result<(), OpError> {
        for &inode in inodes {
            if self.is_foreign(view, inode)? {
                return Err(self.refusal().into());
            }
        }
        Ok(())
    }

    /// Returns whether the caller may access the contents of a file on any shard.
    pub fn may_borrow(self, view: &dyn Table, file: u64) -> Result<bool, TableError> {
        let reading = Rights { role: Role::Reader, ..self };
        if crate::unchecked::is_closed(view, reading, InodeId(file))? {
            return Ok(false);
        }
        Ok(self.reach.lenders.binary_search(&file).is_ok()
            || reading.covers(&areas::of(view, InodeId(file))?.unwrap_or_default()))
    }

    /// Returns whether the caller may act on the file with this identity.
    pub fn has_identity(self, view: &dyn Table, identity: u64) -> Result<bool, TableError> {
        Ok(self.reach.identities.binary_search(&identity).is_ok()
            || self.covers(&areas::of(view, InodeId(identity))?.unwrap_or_default()))
    }

    /// Checks that the caller may use a lease. To everyone except the user who acquired it, the lease appears
    /// to have ended. For that user, the lease ends when a grant under which it was used ends (AR-4).
    pub fn check_lease(self, view: &dyn Table, lease: u64) -> Result<(), OpError> {
        let row: Option<pb::LeaseRow> = schema::get(view, &schema::lease_key(lease))?;
        let is_granted = |&area: &u64| granted(&self.reach.grants, &[area]) >= Role::Writer;
        let is_kept = |row: &pb::LeaseRow| {
            row.user_id != 0 && row.user_id == self.reach.id && row.areas.iter().all(is_granted)
        };
        if row.is_some_and(|row| row.user == self.reach.number || is_kept(&row)) {
            Ok(())
        } else {
            Err(ShardError::LeaseEnded.into())
        }
    }
}

/// Returns the access area of the grant under which the caller writes to `subject`, which is an inode on this
/// shard or a file identity.
pub(crate) fn area_of(view: &dyn Table, reach: &pb::Reach, subject: u64) -> Result<Option<u64>, TableError> {
    let ticket = reach.identities.binary_search(&subject).ok();
    let of_ticket = ticket.and_then(|at| reach.identity_areas.get(at)).copied().filter(|&area| area != 0);
    let listed = areas::of(view, InodeId(subject))?.unwrap_or_default();
    Ok(of_ticket.or_else(|| writing_area(&reach.grants, &listed)))
}

impl ApplyContext<'_, '_> {
    /// Refuses an operation that the caller may not perform, and strips any file identity or shared-data
    /// reference that the caller may not claim.
    pub fn check_reach(&self, reach: &pb::Reach, op: &mut Op) -> Result<(), OpError> {
        let rights = Rights { reach, role: op.needs().role };
        let view = &*self.tx;
        match op {
            Op::Rename(pb::Rename { directory, .. })
            | Op::Exchange(pb::Exchange { directory, .. })
            | Op::Unlink(pb::Unlink { directory, .. })
            | Op::SetAttributes(pb::SetAttributes { inode: directory, .. })
            | Op::SetPolicy(pb::SetPolicy { directory, .. })
            | Op::SetSharing(pb::SetSharing { directory, .. })
            | Op::SetTiers(pb::SetTiers { directory, .. })
            | Op::Undelete(pb::Undelete { directory, .. })
            | Op::AddMarker(pb::AddMarker { directory, .. })
            | Op::DropVersion(pb::DropVersion { directory, .. })
            | Op::LockVersion(pb::LockVersion { directory, .. })
            | Op::LocalMkdir(pb::LocalMkdir { parent: directory, .. })
            | Op::LocalRmdir(pb::LocalRmdir { parent: directory, .. })
            | Op::MarkLink(pb::MarkLink { link: directory, .. })
            | Op::TakeHold(pb::TakeHold { directory, .. })
            | Op::PutKey(pb::PutKey { directory, .. })
            | Op::RemoveKey(pb::RemoveKey { directory, .. }) => rights.check(view, &[*directory]),
            Op::Purge(op) => {
                rights.check(view, &[op.directory])?;
                crate::limited_purge::check(view, rights, op)
            }
            // The history of the `versions` policy determines which entries are S3 versions, so rewriting
            // that history could make existing versions disappear.
            Op::SetRetention(op) if !op.versioning_changes.is_empty() => Err(rights.refusal().into()),
            Op::SetRetention(op) => {
                rights.check(view, &[op.directory])?;
                self.check_snapshot_policy(rights, op)
            }
            Op::LocalMove(op) => rights.check(view, &[op.old_directory, op.new_directory]),
            Op::LocalExchange(op) => rights.check(view, &[op.directory, op.other_directory]),
            Op::HardLink(op) => {
                rights.check(view, &[op.file, op.directory, op.new_directory])?;
                self.check_named(rights, self.anchored(InodeId(op.file))?.map_or(0, |row| row.anchor))
            }
            Op::HoldFiles(op) => rights.check(view, &op.files),
            Op::StartEden(op) => {
                rights.check(view, &[op.directory])?;
                Ok(self.check_identity(rights, op.more.as_mut(), 0)?)
            }
            Op::ExtendEden(op) => self.check_lenders(rights, op.pieces.as_ref()),
            Op::LinkEden(op) => {
                self.check_destination(rights, op.directory, op.expected)?;
                let more = op.contents.as_mut().and_then(|contents| contents.more.as_mut());
                self.check_identity(rights, more, op.expected)?;
                self.check_lenders(rights, op.pieces.as_ref())
            }
            Op::PutSmall(op) => {
                self.check_destination(rights, op.directory, op.expected)?;
                self.check_identity(rights, op.more.as_mut(), op.expected)?;
                self.check_lenders(rights, op.pieces.as_ref())
            }
            Op::Lend(op) => {
                // Drop the requested references (loans) to source files that the caller may not read, as if
                // those files did not exist.
                for loan in std::mem::take(&mut op.loans) {
                    if rights.may_borrow(view, loan.lender)? {
                        op.loans.push(loan);
                    }
                }
                Ok(())
            }
            Op::RenewLease(pb::RenewLease { lease }) | Op::EndLease(pb::EndLease { lease }) => {
                rights.check_lease(view, *lease)
            }
            Op::SetLock(op) => {
                rights.check_lease(view, op.lease)?;
                let takes =
                    matches!(op.action(), pb::LockAction::Try | pb::LockAction::Wait | pb::LockAction::Keep);
                if takes && !rights.has_identity(view, op.lock.unwrap_or_default().identity)? {
                    Err(rights.refusal().into())
                } else {
                    Ok(())
                }
            }
            // No check is needed: these operations require a file's cookie or a lease's token, or refer to no
            // inode.
            Op::CertifyEarly(_)
            | Op::ReplaceBlocks(_)
            | Op::AbandonEden(_)
            | Op::ReleaseHolds(_)
            | Op::ReserveInodes(_)
            | Op::TakeLease(_)
            | Op::TakeReaderLease(_)
            | Op::EndReaderLease(_)
            | Op::TakeNumbers(_) => Ok(()),
            // Only cluster admins may set quotas, because a quota must also limit the admins of an access
            // area.
            Op::SetQuota(_) => {
                let message =
                    "permission denied: setting quotas needs the role admin in the whole cluster".to_owned();
                Err(pb::Error { message, ..rights.refusal() }.into())
            }
            // Refuse by default, so that a new operation is denied until it is listed here.
            _ => Err(rights.refusal().into()),
        }
    }

    /// Refuses snapshot policy changes that need a cluster admin. The janitor creates a policy's snapshots,
    /// so they would not count against the registry's limit for users with grants (RG-37).
    fn check_snapshot_policy(&self, rights: Rights<'_>, op: &pb::SetRetention) -> Result<(), OpError> {
        let row: Option<pb::DirectoryRow> =
            schema::get(&*self.tx, &schema::directory_key(InodeId(op.directory)))?;
        let Some(row) = row else { return Ok(()) };
        let stored = row.policies.and_then(|policies| policies.retention?.kept).unwrap_or_default();
        let set = op.set.unwrap_or_default();
        if set.locked.is_some() || op.unset.contains(&LOCKED) {
            let message =
                "permission denied: changing `locked` needs the role admin in the whole cluster".to_owned();
            return Err(pb::Error { message, ..rights.refusal() }.into());
        }
        let is_raised = |word: &Word| word.of(&set).unwrap_or(0) > word.of(&stored).unwrap_or(0);
        let Some(word) = [Word::Daily, Word::Weekly].into_iter().find(is_raised) else { return Ok(()) };
        let message = format!(
            "permission denied: raising `{}` needs the role admin in the whole cluster, because all users share the room for snapshots",
            word.name()
        );
        Err(pb::Error { message, ..rights.refusal() }.into())
    }

    /// Checks the caller's rights in the directory where a file is published. A new version of a hard-linked
    /// file goes to that file's hidden directory (anchor), whichever directory the request names.
    fn check_destination(&self, rights: Rights<'_>, directory: u64, expected: u64) -> Result<(), OpError> {
        let anchor = if expected == 0 { None } else { self.anchored(InodeId(expected))? };
        let anchor = anchor.map_or(directory, |version| version.anchor);
        rights.check(&*self.tx, &[directory, anchor])?;
        [directory, anchor].into_iter().try_for_each(|anchor| self.check_named(rights, anchor))
    }

    /// Strips a file identity that the caller may not claim, because having another file's identity would
    /// give the right to lock that file. A file that claims no identity inherits the identity of the file
    /// that it replaces.
    fn check_identity(
        &self,
        rights: Rights<'_>,
        more: Option<&mut pb::MoreAttributes>,
        expected: u64,
    ) -> Result<(), TableError> {
        let Some(more) = more.filter(|more| more.identity != 0) else { return Ok(()) };
        let before: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(InodeId(expected)))?;
        let continues = before.is_some_and(|row| row.identity == more.identity && rights.covers(&row.areas));
        // Identities that are not inode ids come from `TakeNumbers`, and there is no record of who took them.
        let is_number = InodeId(more.identity).kind().is_none();
        if !(continues || is_number || rights.has_identity(&*self.tx, more.identity)?) {
            more.identity = 0;
        }
        Ok(())
    }

    /// Checks that the caller may read every source file of the new shared ranges, because a shared range
    /// exposes the source file's contents to its readers.
    fn check_lenders(&self, rights: Rights<'_>, new: Option<&pb::NewPieces>) -> Result<(), OpError> {
        for piece in new.iter().flat_map(|new| &new.pieces).filter(|piece| piece.lender != 0) {
            if !rights.may_borrow(&*self.tx, piece.lender)? {
                return Err(ShardError::NoLender
                    .with(format_args!("inode {}", InodeId(piece.lender)))
                    .into());
            }
        }
        Ok(())
    }
}
