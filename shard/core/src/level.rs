//! Feature levels. The behaviour of a group's replicas is determined by the group's own log, not by the
//! version of their programs.
//!
//! Hosts are upgraded one by one, and replicas that applied a command differently would diverge. Each group
//! therefore has a level in its M row. Only an entry in its log raises that level ([`due`]), once the cluster
//! has switched to it ([`eggs_proto::level`]). Below a level, a command has the same effects and writes the
//! same rows as in the release before that level: the fields that the level added are stripped first
//! (`as_at`), and new effects of old commands check the level through the `Context`.

use std::mem::take;

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{
    LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_AREAS, LEVEL_LOANS, LEVEL_PAST, LEVEL_PLACEHOLDERS,
    LEVEL_TIERS, LEVEL_TOTALS,
};
use eggs_proto::pb;
use eggs_proto::pb::write_op::Op;
use eggs_proto::retention::Lifetime;

use crate::cluster::Cluster;
use crate::context::read_meta;

/// Returns the command with which a leader raises its group to the cluster's feature level, or `None` if the
/// group already has that level.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn due<T: Table + ?Sized>(view: &T, cluster: &Cluster) -> Result<Option<pb::ShardCommand>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let level = cluster.level.min(LEVEL);
    // No behaviour depends on the levels below `LEVEL_PAST`.
    if level < LEVEL_PAST || read_meta(view)?.level >= level {
        return Ok(None);
    }
    let raise = pb::SetLevel { level, root_keep_ns: cluster.keep_ns };
    let op = Some(pb::WriteOp { op: Some(Op::SetLevel(raise)) });
    Ok(Some(pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    }))
}

/// Fails if the group's feature level is newer than this program supports, which stops the replica before it
/// can diverge.
pub(crate) fn known(level: u32) -> Result<(), TableError> {
    if level <= LEVEL {
        return Ok(());
    }
    Err(TableError(format!(
        "this shard has level {level}, and this version of the program knows levels up to {LEVEL}: \
         start the newer version again"
    )))
}

/// Returns the operation as a group at this feature `level` understands it, or `None` if the operation does
/// not exist at that level.
pub(crate) fn as_at(level: u32, mut op: Op) -> Option<Op> {
    let is_known = above(level).all(|take| matches!(take(&mut op), LevelAddition::Parts(_)));
    is_known.then_some(op)
}

/// Returns the name of a feature of the operation that [`as_at`] would strip but that must not be ignored.
pub(crate) fn missing(level: u32, op: &Op) -> Option<&'static str> {
    // For a group at the current feature level there is nothing to strip, so the operation is never cloned.
    above(level).find_map(|take| match take(&mut op.clone()) {
        LevelAddition::Parts(what) => what,
        LevelAddition::All(what) => Some(what),
    })
}

/// A function that strips from an operation everything that one feature level added.
type StripFn = fn(&mut Op) -> LevelAddition;

/// Returns the functions that strip the additions of the feature levels above `level`.
fn above(level: u32) -> impl Iterator<Item = StripFn> {
    const STEPS: [(u32, StripFn); 24] = [
        (LEVEL_PAST, take_level_2),
        (LEVEL_LOANS, take_loans),
        (LEVEL_PLACEHOLDERS, take_level_3),
        (LEVEL_PLACEHOLDERS, take_leases),
        (LEVEL_TIERS, take_tiers),
        (LEVEL_TOTALS, take_totals),
        (LEVEL_AREAS, take_areas),
        (LEVEL_0_4_0, take_handovers),
        (LEVEL_0_4_0, take_uses),
        (LEVEL_0_4_0, take_unpublished),
        (LEVEL_0_4_0, take_archive),
        (LEVEL_0_4_0, take_locked),
        (LEVEL_0_4_0, take_lifetimes),
        (LEVEL_0_4_0, take_inheritance),
        (LEVEL_0_4_0, take_return_to_disks),
        (LEVEL_0_4_0, take_reserved_places),
        (LEVEL_0_4_0, take_further_limits),
        (LEVEL_0_4_0, take_checks),
        (LEVEL_0_4_0, take_versions),
        (LEVEL_0_5_0, take_fitting),
        (LEVEL_0_5_0, take_key_states),
        (LEVEL_0_5_0, take_spans_aside),
        (LEVEL_0_6_0, take_waiting),
        (LEVEL_0_6_0, take_durable),
    ];
    STEPS.into_iter().filter(move |(since, _)| level < *since).map(|(_, take)| take)
}

/// The part of an operation that a feature level added.
enum LevelAddition {
    /// The level added zero or more fields to the operation. Carries the feature's name if the fields must
    /// not be ignored.
    Parts(Option<&'static str>),
    /// The level added the whole operation.
    All(&'static str),
}

/// Strips level 6 support for contents that wait in the metadata.
fn take_waiting(op: &mut Op) -> LevelAddition {
    const WHAT: &str = "keeping contents in the metadata";
    match op {
        Op::PutSmall(op) => LevelAddition::Parts(op.moves_to.take().map(|_| WHAT)),
        Op::MoveToBlocks(_) => LevelAddition::All(WHAT),
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 6 support for the policy `durable`.
fn take_durable(op: &mut Op) -> LevelAddition {
    let Op::SetRetention(op) = op else { return LevelAddition::Parts(None) };
    LevelAddition::Parts(op.durable.take().map(|_| "the policy durable"))
}

/// Strips level 5 support for several spans in progress per writer.
fn take_spans_aside(op: &mut Op) -> LevelAddition {
    let Op::ExtendEden(op) = op else { return LevelAddition::Parts(None) };
    let is_aside = take(&mut op.is_aside) | op.joins.take().is_some();
    LevelAddition::Parts(is_aside.then_some("several spans in progress"))
}

/// Strips level 5 support for keeping S3 object versions with their keys when files are moved.
fn take_key_states(op: &mut Op) -> LevelAddition {
    LevelAddition::Parts(match op {
        Op::PutSmall(pb::PutSmall { new_version, .. }) | Op::LinkEden(pb::LinkEden { new_version, .. }) => {
            new_version.take().map(|_| "publishing a version with its state")
        }
        Op::SetRetention(op) => {
            op.versioning_changes.clear();
            None
        }
        Op::HoldFiles(op) => {
            op.is_written = false;
            None
        }
        Op::DropVersion(op) => op.part.take().map(|_| "deleting one version of a hard link"),
        _ => None,
    })
}

/// Strips level 5 support for layouts that adapt to the drives.
fn take_fitting(op: &mut Op) -> LevelAddition {
    use pb::swap_span::Change::{Refit, SetFit};
    let take_from = |span: &mut Option<pb::NewSpan>| match span.as_mut().and_then(|span| span.body.as_mut()) {
        Some(pb::new_span::Body::Blocks(blocks)) => blocks.fitting.take().is_some(),
        _ => false,
    };
    let take_from_places =
        |places: &mut pb::ReservedLayout| places.fitting.take().is_some() | take(&mut places.is_small);
    let is_fitted = match op {
        Op::StartEden(op) => take_from(&mut op.span) | op.reserve.as_mut().is_some_and(take_from_places),
        Op::ExtendEden(op) => take_from(&mut op.span),
        Op::LinkEden(op) => op.contents.as_mut().is_some_and(|contents| take_from(&mut contents.span)),
        Op::SwapSpan(op) => op.change.take_if(|change| matches!(change, Refit(_) | SetFit(_))).is_some(),
        _ => false,
    };
    LevelAddition::Parts(is_fitted.then_some("layouts that follow the drives"))
}

/// Strips level 4 support for S3 versions.
fn take_versions(op: &mut Op) -> LevelAddition {
    match op {
        Op::AddMarker(_) | Op::DropVersion(_) => LevelAddition::All("versioning"),
        Op::LockVersion(_) => LevelAddition::All("locking versions"),
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 4 support for checking the references that point outside an access area.
fn take_checks(op: &mut Op) -> LevelAddition {
    let checks = match op {
        Op::MarkArea(op) => take(&mut op.checks),
        Op::Unmark(op) => take(&mut op.checked_area) != 0,
        _ => false,
    };
    LevelAddition::Parts(checks.then_some("checking areas"))
}

/// Strips level 4 support for reserved block placements.
fn take_reserved_places(op: &mut Op) -> LevelAddition {
    let is_about_them = match op {
        Op::StartEden(op) => op.reserve.take().is_some(),
        Op::LinkEden(op) => op.contents.take().is_some(),
        _ => false,
    };
    LevelAddition::Parts(is_about_them.then_some("reserving places"))
}

/// Strips level 4 support for limits on history and redundancy.
fn take_further_limits(op: &mut Op) -> LevelAddition {
    let Op::SetQuota(pb::SetQuota { quota: Some(quota), sets_all }) = op else {
        return LevelAddition::Parts(None);
    };
    *sets_all = false;
    let has_them = quota.history_bytes.take().is_some() | quota.parity_min.take().is_some();
    LevelAddition::Parts(has_them.then_some("limits on history and redundancy"))
}

/// Strips level 4 support for version and expiry policies.
fn take_lifetimes(op: &mut Op) -> LevelAddition {
    const WHAT: &str = "a policy on versions or expiry";
    let take_from = |kept: &mut pb::Kept| {
        let before = *kept;
        Lifetime::ALL.into_iter().for_each(|word| word.put(kept, None));
        *kept != before
    };
    match op {
        // Earlier releases refuse the whole operation if it unsets a setting whose field number they do not
        // know.
        Op::SetRetention(op) if op.unset.iter().any(|&number| Lifetime::from_number(number).is_some()) => {
            LevelAddition::All(WHAT)
        }
        Op::SetRetention(op) => {
            let has_words = op.set.as_mut().is_some_and(take_from);
            let has_versioning = take(&mut op.versioning) != 0;
            LevelAddition::Parts((has_words || has_versioning).then_some(WHAT))
        }
        // A group below this level stores none of these values, but would refuse invalid ones.
        Op::SetPolicy(pb::SetPolicy { value: Some(value), .. }) => {
            if let Some(kept) = value.retention.as_mut().and_then(|retention| retention.kept.as_mut()) {
                take_from(kept);
            }
            LevelAddition::Parts(None)
        }
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 4 support for locked snapshots.
fn take_locked(op: &mut Op) -> LevelAddition {
    const WHAT: &str = "the policy locked";
    match op {
        // Earlier releases refuse the whole operation if it unsets a setting whose field number they do not
        // know.
        Op::SetRetention(op) if op.unset.contains(&eggs_proto::retention::LOCKED) => LevelAddition::All(WHAT),
        Op::SetRetention(pb::SetRetention { set: Some(set), .. }) => {
            LevelAddition::Parts(set.locked.take().map(|_| WHAT))
        }
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 4 support for the attributes of snapshots.
fn take_archive(op: &mut Op) -> LevelAddition {
    match op {
        Op::CollectAttributes(_) => LevelAddition::All("collecting attributes"),
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 4 support for files that mounts have not published yet.
fn take_unpublished(op: &mut Op) -> LevelAddition {
    match op {
        Op::LinkEden(op) => return LevelAddition::Parts(take(&mut op.parks).then_some("parking a file")),
        Op::Unlink(op) => op.spares_placeholder = false,
        _ => {}
    }
    LevelAddition::Parts(None)
}

/// Strips level 4 support for draining the last bucket.
fn take_return_to_disks(op: &mut Op) -> LevelAddition {
    let Op::SwapSpan(op) = op else { return LevelAddition::Parts(None) };
    let taken = op.change.take_if(|change| matches!(change, pb::swap_span::Change::ToDisks(_)));
    LevelAddition::Parts(taken.map(|_| "moving spans back to the disks"))
}

/// Strips level 4 support for new versions inheriting attributes. Only the row of an unfinished (eden) file
/// stores the field.
fn take_inheritance(op: &mut Op) -> LevelAddition {
    if let Op::StartEden(pb::StartEden { more: Some(more), .. }) = op {
        more.inheritance = 0;
    }
    LevelAddition::Parts(None)
}

/// Strips level 4 support for open files and read delegations (shared holds).
fn take_uses(op: &mut Op) -> LevelAddition {
    if let Op::TakeReaderLease(_) | Op::EndReaderLease(_) | Op::ExpireReaderLease(_) = op {
        return LevelAddition::All("shared holds");
    }
    let Op::HoldFiles(op) = op else { return LevelAddition::Parts(None) };
    op.release = false;
    LevelAddition::Parts((take(&mut op.holder) != 0).then_some("reporting open files"))
}

/// Strips level 4 support for handing over directory settings.
fn take_handovers(op: &mut Op) -> LevelAddition {
    match op {
        Op::SetSuccessor(_) => LevelAddition::All("handing over settings"),
        _ => LevelAddition::Parts(None),
    }
}

/// Strips the fields that 0.2.0 did not know from an operation.
fn take_level_3(op: &mut Op) -> LevelAddition {
    match op {
        Op::PutSmall(op) => op.placeholder = false,
        Op::LinkEdge(op) => {
            return LevelAddition::Parts(
                (take(&mut op.replaced_directory) != 0).then_some("replacing a directory"),
            );
        }
        Op::CountSpans(_) => return LevelAddition::All("counting spans"),
        Op::HardLink(_) | Op::MarkLink(_) => return LevelAddition::All("hard links"),
        Op::CertifyEarly(_) => return LevelAddition::All("certifying early"),
        _ => {}
    }
    LevelAddition::Parts(None)
}

/// Strips level 3 support for sharing data between files (pieces and loans).
fn take_loans(op: &mut Op) -> LevelAddition {
    const WHAT: &str = "sharing contents";
    let shares = match op {
        Op::PutSmall(pb::PutSmall { pieces, appends, .. })
        | Op::LinkEden(pb::LinkEden { pieces, appends, .. }) => {
            *appends = false;
            pieces.take().is_some()
        }
        Op::StartEden(op) => !take(&mut op.lenders).is_empty(),
        Op::ExtendEden(op) => op.pieces.take().is_some() | !take(&mut op.lenders).is_empty(),
        Op::ForgetGarbage(op) => !take(&mut op.loans).is_empty(),
        Op::SetSharing(_) | Op::Lend(_) | Op::ReturnLoans(_) | Op::TrustLoans(_) | Op::Unmark(_) => {
            return LevelAddition::All(WHAT);
        }
        _ => false,
    };
    LevelAddition::Parts(shares.then_some(WHAT))
}

/// Strips level 3 support for leases, locks and keys.
fn take_leases(op: &mut Op) -> LevelAddition {
    LevelAddition::Parts(match op {
        Op::PutSmall(pb::PutSmall { not_after, .. }) | Op::LinkEden(pb::LinkEden { not_after, .. }) => {
            (take(not_after) != 0).then_some("writing under a lock")
        }
        Op::TakeLease(_)
        | Op::RenewLease(_)
        | Op::EndLease(_)
        | Op::ExpireLease(_)
        | Op::SetLock(_)
        | Op::PutKey(_)
        | Op::RemoveKey(_) => return LevelAddition::All("locks and keys"),
        Op::TakeHold(_) | Op::ReleaseHolds(_) | Op::RecallHold(_) | Op::ReserveInodes(_) => {
            return LevelAddition::All("holds");
        }
        _ => None,
    })
}

/// Strips level 3 support for buckets.
fn take_tiers(op: &mut Op) -> LevelAddition {
    const WHAT: &str = "using buckets";
    match op {
        Op::ExtendEden(op) => LevelAddition::Parts(take(&mut op.instead).then_some(WHAT)),
        Op::SetTiers(_) | Op::SwapSpan(_) => LevelAddition::All(WHAT),
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 3 support for totals. The fields that totals added to older operations have no effect below
/// that level.
fn take_totals(op: &mut Op) -> LevelAddition {
    match op {
        Op::SetQuota(_) => LevelAddition::All("quotas"),
        Op::CountIn(_) | Op::CountEntries(_) | Op::TellTotals(_) | Op::Told(_) => {
            LevelAddition::All("totals")
        }
        _ => LevelAddition::Parts(None),
    }
}

/// Strips level 3 support for access areas and S3. No row lists an area below that level.
fn take_areas(op: &mut Op) -> LevelAddition {
    match op {
        Op::MarkArea(_) => return LevelAddition::All("areas"),
        Op::LinkEden(op) => {
            return LevelAddition::Parts(
                (!take(&mut op.xattrs).is_empty()).then_some("late extended attributes"),
            );
        }
        Op::LocalMkdir(pb::LocalMkdir { more: Some(more), .. })
        | Op::CreateDirectory(pb::CreateDirectory { more: Some(more), .. }) => more.scratch = false,
        Op::StartEden(op) => {
            op.may_move = false;
            op.more.iter_mut().for_each(|more| more.scratch = false);
        }
        _ => {}
    }
    LevelAddition::Parts(None)
}

/// Strips the fields that were added between 0.1.0 and 0.2.0 from an operation.
fn take_level_2(op: &mut Op) -> LevelAddition {
    LevelAddition::Parts(match op {
        Op::StartEden(op) => take_xattrs(&mut op.more),
        Op::CreateDirectory(op) => take_xattrs(&mut op.more),
        Op::PutSmall(op) => {
            op.device = 0;
            let special = (take(&mut op.special_file) != 0).then_some("pipes, sockets and devices");
            let expected = condition(take(&mut op.expected) != 0);
            let xattrs = take_xattrs(&mut op.more);
            special.or(expected).or(xattrs)
        }
        Op::LinkEden(op) => condition(take(&mut op.expected) != 0),
        Op::Exchange(op) => condition((take(&mut op.target), take(&mut op.other_target)) != (0, 0)),
        Op::SetAttributes(op) => {
            let with = take(&mut op.with_xattrs);
            let without = take(&mut op.without_xattrs);
            condition(!with.is_empty() || !without.is_empty())
        }
        Op::PurgeDeadEdge(op) => {
            let collects = op.removal.take().is_some_and(|removal| removal.pins_read_at != 0);
            collects.then_some("garbage collection")
        }
        Op::Purge(op) => ignore(&mut op.removal),
        Op::LinkEdge(op) => ignore(&mut op.came_from),
        Op::UnlinkEdge(op) => ignore(&mut op.went_to),
        Op::ExchangeEdge(op) => ignore(&mut op.other),
        Op::SettleEdge(op) => ignore(&mut op.other),
        Op::SetPolicy(op) => op.value.as_mut().and_then(|value| ignore(&mut value.retention)),
        Op::TakeNumbers(_) => return LevelAddition::All("taking numbers"),
        Op::SetRetention(_) => return LevelAddition::All("a retention policy"),
        Op::HoldFiles(_) => return LevelAddition::All("holding files"),
        Op::Collect(_) | Op::Visited(_) => return LevelAddition::All("garbage collection"),
        Op::LocalMkdir(_) | Op::LocalRmdir(_) | Op::LocalMove(_) | Op::LocalExchange(_) => {
            return LevelAddition::All("changing two directories without the coordinator");
        }
        // Level 2 did not change these operations. SetLevel is valid at every level.
        Op::ExtendEden(_)
        | Op::ReplaceBlocks(_)
        | Op::AbandonEden(_)
        | Op::Rename(_)
        | Op::Unlink(_)
        | Op::HardLink(_)
        | Op::MarkLink(_)
        | Op::ExpireEden(_)
        | Op::DiscardDirectory(_)
        | Op::LockDirectory(_)
        | Op::UnlockDirectory(_)
        | Op::LockEdge(_)
        | Op::UnlockEdge(_)
        | Op::SetOwner(_)
        | Op::ForgetTransactions(_)
        | Op::RemoveDirectory(_)
        | Op::CreateDirectories(_)
        | Op::DiscardDirectories(_)
        | Op::SetOwners(_)
        | Op::PlaceReplacements(_)
        | Op::SwapBlocks(_)
        | Op::SwapContents(_)
        | Op::RecordScrub(_)
        | Op::SwapSpan(_)
        | Op::MoveToBlocks(_)
        | Op::SetTiers(_)
        | Op::SetQuota(_)
        | Op::CountIn(_)
        | Op::CountEntries(_)
        | Op::TellTotals(_)
        | Op::Told(_)
        | Op::MarkArea(_)
        | Op::SetSuccessor(_)
        | Op::SetSharing(_)
        | Op::Lend(_)
        | Op::ReturnLoans(_)
        | Op::TrustLoans(_)
        | Op::Unmark(_)
        | Op::ForgetGarbage(_)
        | Op::SetLevel(_)
        | Op::TakeHold(_)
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
        | Op::SkipNumbers(_)
        | Op::CountSpans(_)
        | Op::CollectAttributes(_)
        | Op::CertifyEarly(_)
        | Op::AddMarker(_)
        | Op::DropVersion(_)
        | Op::LockVersion(_)
        | Op::Undelete(_)
        | Op::ReviveDirectory(_)
        | Op::UndeleteEdge(_)
        | Op::LockDeadEdge(_)
        | Op::FreeDeadEdge(_)
        | Op::PurgeFile(_)
        | Op::PurgeDirectory(_) => None,
    })
}

fn condition(is_set: bool) -> Option<&'static str> {
    is_set.then_some("this condition")
}

fn take_xattrs(more: &mut Option<pb::MoreAttributes>) -> Option<&'static str> {
    let given = more.take().is_some_and(|more| !more.xattrs.is_empty());
    given.then_some("extended attributes of a new inode")
}

/// Strips a field that 0.1.0 can safely ignore.
fn ignore<T>(field: &mut Option<T>) -> Option<&'static str> {
    *field = None;
    None
}
