//! Turns a request into a command. The request is validated, and the shard of a new directory is chosen,
//! before anything is logged.
//!
//! The chosen shard is stored in the command, so a transaction that is run again creates its directory on the
//! same shard.

use bytes::Bytes;
use eggs_machine::{ByRef, Table};
use eggs_proto::balance::Balance;
use eggs_proto::limits::{
    LEVEL_0_4_0, LEVEL_PAST, LEVEL_PLACEHOLDERS, MKDIR_NAMES_MAX, PATH_BYTES_MAX, PINS_MAX,
};
use eggs_proto::names::{self, NameError};
use eggs_proto::xattrs::{self, XattrError};
use eggs_proto::{CrossdirError, InodeId, ServiceError, SessionId, ShardId, pb};
use pb::begin_transaction::Op as Intent;
use pb::crossdir_request::Op;

use crate::machine::{self, Answer};

/// Chooses the shard for the directories that a request creates, and counts them in `balance`. Returns `None`
/// if the request creates no directories or no shard can take them. `turn` must differ from call to call.
pub fn place(op: &Op, placing: pb::Placing, balance: &mut Balance, turn: u64) -> Option<ShardId> {
    let (parent, directories) = match op {
        Op::Mkdir(op) => (op.parent, 1),
        Op::MkdirPath(op) => (op.parent, op.names.len()),
        _ => return None,
    };
    let shard = balance.choose(InodeId(parent), placing, turn)?;
    balance.add(shard, directories as u64);
    Some(shard)
}

/// Returns the command that begins the requested transaction.
///
/// `level` is the protocol level that the cluster has switched to. `shard` is the shard for new directories,
/// as chosen by [`place`].
///
/// # Errors
/// Returns the error for the caller, in which case nothing may be logged. A request that was accepted before
/// is not an error: it also yields a command, and the state machine replies with the existing transaction.
pub fn prepare<T: Table + ?Sized>(
    view: &T,
    op: &Op,
    session: SessionId,
    sequence: u64,
    level: u32,
    shard: Option<ShardId>,
) -> Result<pb::CrossdirCommand, pb::Error> {
    let view: &dyn Table = &ByRef(view);
    let chosen =
        || shard.ok_or_else(|| CrossdirError::Busy.with("no live shard is available for a new directory"));
    let (op, shard) = match op {
        Op::Mkdir(mkdir) => (Intent::Mkdir(checked_mkdir(mkdir)?), chosen()?),
        Op::Rmdir(rmdir) => {
            check_rmdir(rmdir)?;
            (Intent::Rmdir(rmdir.clone()), ShardId(0))
        }
        Op::Move(entry) => {
            check_move(entry)?;
            (Intent::Move(entry.clone()), ShardId(0))
        }
        Op::MkdirPath(mkdir) => {
            check_mkdir_path(mkdir)?;
            (Intent::MkdirPath(mkdir.clone()), chosen()?)
        }
        Op::Exchange(exchange) => {
            check_exchange(exchange)?;
            (Intent::Exchange(exchange.clone()), ShardId(0))
        }
        Op::UndeleteInode(undelete) => {
            check_undelete(undelete)?;
            (Intent::UndeleteInode(undelete.clone()), ShardId(0))
        }
        Op::PurgeInode(purge) => {
            check_purge(purge)?;
            (Intent::PurgeInode(purge_as_at(level, purge)), ShardId(0))
        }
        Op::ListTransactions(_) | Op::ResolveMove(_) | Op::ReadLog(_) => {
            return Err(CrossdirError::Malformed.with("not an operation"));
        }
    };
    match machine::answer(view, session, sequence) {
        Ok(Answer::Stale) => return Err(CrossdirError::StaleSession.bare()),
        Ok(Answer::Unknown) => check_level(&op, level)?,
        Ok(_) => {}
        Err(error) => return Err(CrossdirError::Internal.with(error)),
    }
    let begin = pb::BeginTransaction {
        op: Some(op),
        shard: u32::from(shard.0),
        session: session.0,
        sequence,
        by: String::new(),
        areas: Vec::new(),
    };
    Ok(pb::CrossdirCommand { command: Some(pb::crossdir_command::Command::Begin(begin)) })
}

/// Returns the purge as it must be logged at the feature level `level`. Older replicas cannot store the flags
/// added in feature level 4, and those flags have no meaning below that level.
fn purge_as_at(level: u32, op: &pb::PurgeInode) -> pb::PurgeInode {
    let mut op = op.clone();
    if let Some(removal) = op.removal.as_mut().filter(|_| level < LEVEL_0_4_0) {
        removal.breaks_locks = false;
        removal.knows_versions = false;
    }
    // Clear `knows_moved_versions`, because it only concerns entries that do not own their inode, and purging
    // those needs no transaction.
    op.removal.iter_mut().for_each(|removal| removal.knows_moved_versions = false);
    op
}

/// Refuses requests that older replicas cannot store in their rows.
fn check_level(op: &Intent, level: u32) -> Result<(), pb::Error> {
    match op {
        Intent::Move(op) if op.replaced_directory != 0 && level < LEVEL_PLACEHOLDERS => {
            Err(CrossdirError::UnsupportedVersion
                .with("replacing a directory must wait until all hosts are upgraded"))
        }
        _ if level >= LEVEL_PAST => Ok(()),
        Intent::Mkdir(pb::Mkdir { more: Some(_), .. }) => Err(CrossdirError::UnsupportedVersion
            .with("setting additional attributes on a new directory must wait until all hosts are upgraded")),
        Intent::PurgeInode(pb::PurgeInode { removal: Some(_), .. }) => Err(CrossdirError::UnsupportedVersion
            .with("a purge that spares snapshots must wait until all hosts are upgraded")),
        _ => Ok(()),
    }
}

/// Validates a mkdir and returns it with duplicate extended attributes removed. The driver keeps unfinished
/// requests in memory, so the shards' attribute limits are enforced here too.
fn checked_mkdir(op: &pb::Mkdir) -> Result<pb::Mkdir, pb::Error> {
    check_directory(op.parent, "parent")?;
    check_name(&op.name)?;
    let mut op = op.clone();
    if let Some(more) = &mut op.more {
        // Clear `inheritance`, because it applies only to files, and 0.3.0 replicas would not store it.
        more.inheritance = 0;
        more.xattrs = xattrs::of_new(&more.xattrs).map_err(|error| match error {
            XattrError::Name => CrossdirError::InvalidName.with(error),
            XattrError::TooLarge => CrossdirError::Malformed.with(error),
        })?;
    }
    Ok(op)
}

fn check_mkdir_path(op: &pb::MkdirPath) -> Result<(), pb::Error> {
    check_directory(op.parent, "parent")?;
    if op.names.is_empty() {
        return Err(CrossdirError::Malformed.with("no directory to create"));
    }
    if op.names.len() > MKDIR_NAMES_MAX {
        let count = op.names.len();
        let what =
            format_args!("{count} directories to create in one request, the maximum is {MKDIR_NAMES_MAX}");
        return Err(CrossdirError::TooDeep.with(what));
    }
    // Limit the path's length, because the driver keeps unfinished requests in memory, and there can be many.
    if op.names.iter().map(|name| name.len() + 1).sum::<usize>() > PATH_BYTES_MAX {
        return Err(
            CrossdirError::NameTooLong.with(format_args!("a path of more than {PATH_BYTES_MAX} bytes"))
        );
    }
    op.names.iter().try_for_each(check_name)
}

fn check_exchange(op: &pb::ExchangeAcross) -> Result<(), pb::Error> {
    check_directory(op.directory, "directory")?;
    check_directory(op.other_directory, "other directory")?;
    check_name(&op.name)?;
    check_name(&op.other_name)?;
    check_target(op.target)?;
    check_target(op.other_target)?;
    // The shard handles this case faster, without a transaction.
    if op.directory == op.other_directory {
        return Err(CrossdirError::Malformed.with("both names are in one directory"));
    }
    if op.target == op.other_target {
        return Err(CrossdirError::Malformed.with("both names are of one inode"));
    }
    if op.target == op.other_directory || op.other_target == op.directory {
        let above = if op.target == op.other_directory { op.target } else { op.other_target };
        return Err(CrossdirError::Loop.with(InodeId(above)));
    }
    if op.target == op.directory || op.other_target == op.other_directory {
        return Err(CrossdirError::Malformed.with("a directory is not its own parent"));
    }
    Ok(())
}

fn check_rmdir(op: &pb::Rmdir) -> Result<(), pb::Error> {
    check_directory(op.parent, "parent")?;
    check_name(&op.name)?;
    if InodeId(op.target) == InodeId::ROOT {
        return Err(CrossdirError::IsRoot.bare());
    }
    check_directory(op.target, "target")?;
    if op.target == op.parent {
        return Err(CrossdirError::Malformed.with("a directory is not its own parent"));
    }
    Ok(())
}

fn check_move(op: &pb::Move) -> Result<(), pb::Error> {
    check_directory(op.old_directory, "old directory")?;
    check_directory(op.new_directory, "new directory")?;
    check_name(&op.old_name)?;
    check_name(&op.new_name)?;
    if pb::Replace::try_from(op.replace).is_err() {
        return Err(CrossdirError::Malformed.with("replace"));
    }
    check_target(op.target)?;
    if op.replaced_directory != 0 {
        check_directory(op.target, "target")?;
        check_rmdir(&pb::Rmdir {
            parent: op.new_directory,
            name: op.new_name.clone(),
            target: op.replaced_directory,
        })?;
        if op.replaced_directory == op.target {
            return Err(CrossdirError::Malformed.with("a directory does not replace itself"));
        }
    } else if op.old_directory == op.new_directory {
        // The shard handles this case faster, without a transaction.
        return Err(CrossdirError::Malformed.with("both names are in one directory"));
    }
    if op.target == op.new_directory {
        return Err(CrossdirError::Loop.with(InodeId(op.target)));
    }
    if op.target == op.old_directory {
        return Err(CrossdirError::Malformed.with("a directory is not its own parent"));
    }
    Ok(())
}

fn check_undelete(op: &pb::UndeleteInode) -> Result<(), pb::Error> {
    check_dead(op.directory, &op.name, op.died_at, op.target)?;
    check_directory(op.new_directory, "new directory")?;
    check_name(&op.new_name)?;
    if op.target == op.new_directory {
        return Err(CrossdirError::Loop.with(InodeId(op.target)));
    }
    // The shard handles this case faster, without a transaction.
    if op.directory == op.new_directory && !InodeId(op.target).is_directory() {
        return Err(CrossdirError::Malformed.with("both names are in one directory"));
    }
    Ok(())
}

fn check_purge(op: &pb::PurgeInode) -> Result<(), pb::Error> {
    check_dead(op.directory, &op.name, op.died_at, op.target)?;
    let directory = InodeId(op.directory);
    let target = InodeId(op.target);
    // The shard handles this case faster, without a transaction.
    if !target.is_directory() && directory.shard() == target.shard() {
        return Err(CrossdirError::Malformed.with("the file is of its directory's shard"));
    }
    // Limit the number of snapshots here, because the driver keeps unfinished requests in memory and the
    // shard would refuse more anyway.
    let snapshots = op.removal.as_ref().map_or(0, |removal| removal.pinned.len());
    if snapshots > PINS_MAX {
        return Err(CrossdirError::Malformed.with(format_args!("{snapshots} snapshots")));
    }
    Ok(())
}

/// Validates the fields that identify a deleted directory entry and its target.
fn check_dead(directory: u64, name: &Bytes, died_at: u64, target: u64) -> Result<(), pb::Error> {
    check_directory(directory, "directory")?;
    check_name(name)?;
    check_target(target)?;
    if target == directory {
        return Err(CrossdirError::Malformed.with("a directory is not its own parent"));
    }
    if died_at == 0 {
        return Err(CrossdirError::Malformed.with("no death"));
    }
    Ok(())
}

fn check_target(id: u64) -> Result<(), pb::Error> {
    match InodeId(id) {
        id if id.is_null() || id.kind().is_none() => {
            Err(CrossdirError::Malformed.with(format_args!("target {id}")))
        }
        InodeId::ROOT => Err(CrossdirError::IsRoot.bare()),
        _ => Ok(()),
    }
}

fn check_directory(id: u64, what: &str) -> Result<(), pb::Error> {
    let id = InodeId(id);
    if id.is_null() || id.kind().is_none() {
        Err(CrossdirError::Malformed.with(format_args!("{what} {id}")))
    } else if !id.is_directory() {
        Err(CrossdirError::NotDirectory.with(format_args!("{what} {id}")))
    } else {
        Ok(())
    }
}

fn check_name(name: &Bytes) -> Result<(), pb::Error> {
    names::validate(name).map_err(|error| {
        let code = match error {
            NameError::TooLong => CrossdirError::NameTooLong,
            NameError::Empty | NameError::Dots | NameError::Separator => CrossdirError::InvalidName,
        };
        pb::Error { message: error.to_string(), ..code.bare() }
    })
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use eggs_proto::InodeType;
    use eggs_proto::limits::XATTR_BYTES_MAX;

    use super::*;

    const ROOT: u64 = InodeId::ROOT.0;

    fn dir(n: u64) -> u64 {
        InodeId::new(InodeType::Directory, ShardId(9), n).0
    }

    fn file(n: u64) -> u64 {
        InodeId::new(InodeType::File, ShardId(9), n).0
    }

    fn name(name: &'static [u8]) -> Bytes {
        Bytes::from_static(name)
    }

    fn run(op: Op) -> Result<pb::CrossdirCommand, u32> {
        prepare(&MemoryTable::default(), &op, SessionId(1), 1, LEVEL_PAST, Some(ShardId(3)))
            .map_err(|error| error.code)
    }

    fn mkdir(parent: u64, name: &'static [u8]) -> Op {
        Op::Mkdir(pb::Mkdir { parent, name: Bytes::from_static(name), ..Default::default() })
    }

    fn mkdir_path(parent: u64, names: Vec<Bytes>) -> Op {
        Op::MkdirPath(pb::MkdirPath { parent, names, ..pb::MkdirPath::default() })
    }

    fn exchange(directory: u64, target: u64, other_directory: u64, other_target: u64) -> Op {
        let (name, other_name) = (name(b"a"), name(b"b"));
        let op = pb::ExchangeAcross { directory, name, target, other_directory, other_name, other_target };
        Op::Exchange(op)
    }

    fn rmdir(parent: u64, target: u64) -> Op {
        Op::Rmdir(pb::Rmdir { parent, name: name(b"n"), target })
    }

    fn moved(old: u64, target: u64, new: u64) -> pb::Move {
        pb::Move {
            old_directory: old,
            old_name: name(b"a"),
            target,
            new_directory: new,
            new_name: name(b"b"),
            replace: 0,
            replaced_directory: 0,
        }
    }

    fn undelete(directory: u64, target: u64, new_directory: u64, died_at: u64) -> Op {
        let (name, new_name) = (name(b"a"), name(b"b"));
        Op::UndeleteInode(pb::UndeleteInode { directory, name, died_at, target, new_directory, new_name })
    }

    fn purge(directory: u64, target: u64, died_at: u64) -> Op {
        Op::PurgeInode(pb::PurgeInode { directory, name: name(b"a"), died_at, target, removal: None })
    }

    #[test]
    fn invalid_requests_are_refused_before_logging() {
        let cases = [
            (mkdir(0, b"n"), CrossdirError::Malformed),
            (mkdir(u64::MAX, b"n"), CrossdirError::Malformed),
            (mkdir(file(1), b"n"), CrossdirError::NotDirectory),
            (mkdir(ROOT, b""), CrossdirError::InvalidName),
            (mkdir(ROOT, b".."), CrossdirError::InvalidName),
            (mkdir(ROOT, &[b'x'; 256]), CrossdirError::NameTooLong),
            (rmdir(ROOT, ROOT), CrossdirError::IsRoot),
            (rmdir(ROOT, file(1)), CrossdirError::NotDirectory),
            (rmdir(ROOT, 0), CrossdirError::Malformed),
            (rmdir(dir(1), dir(1)), CrossdirError::Malformed),
            (Op::Move(moved(ROOT, dir(1), ROOT)), CrossdirError::Malformed),
            (Op::Move(moved(ROOT, dir(1), dir(1))), CrossdirError::Loop),
            (Op::Move(moved(dir(1), dir(1), dir(2))), CrossdirError::Malformed),
            (Op::Move(moved(dir(1), ROOT, dir(2))), CrossdirError::IsRoot),
            (Op::Move(moved(dir(1), 0, dir(2))), CrossdirError::Malformed),
            (Op::Move(moved(dir(1), dir(3), file(2))), CrossdirError::NotDirectory),
            (Op::Move(pb::Move { replace: 9, ..moved(dir(1), file(3), dir(2)) }), CrossdirError::Malformed),
            (mkdir_path(ROOT, vec![]), CrossdirError::Malformed),
            (mkdir_path(file(1), vec![name(b"n")]), CrossdirError::NotDirectory),
            (mkdir_path(ROOT, vec![name(b"n"), name(b".")]), CrossdirError::InvalidName),
            (mkdir_path(ROOT, vec![name(b"n"); MKDIR_NAMES_MAX + 1]), CrossdirError::TooDeep),
            (mkdir_path(ROOT, vec![name(&[b'n'; 255]); 17]), CrossdirError::NameTooLong),
            (exchange(dir(1), file(3), dir(1), file(4)), CrossdirError::Malformed),
            (exchange(dir(1), file(3), dir(2), file(3)), CrossdirError::Malformed),
            (exchange(dir(1), dir(2), dir(2), file(3)), CrossdirError::Loop),
            (exchange(dir(1), file(3), dir(2), dir(1)), CrossdirError::Loop),
            (exchange(dir(1), dir(1), dir(2), file(3)), CrossdirError::Malformed),
            (exchange(dir(1), file(3), dir(2), dir(2)), CrossdirError::Malformed),
            (exchange(dir(1), file(3), dir(2), ROOT), CrossdirError::IsRoot),
            (exchange(dir(1), 0, dir(2), file(3)), CrossdirError::Malformed),
            (exchange(file(1), file(3), dir(2), file(4)), CrossdirError::NotDirectory),
            (Op::ListTransactions(pb::ListTransactions {}), CrossdirError::Malformed),
            (undelete(ROOT, dir(1), ROOT, 0), CrossdirError::Malformed),
            (undelete(ROOT, ROOT, dir(1), 1), CrossdirError::IsRoot),
            (undelete(ROOT, dir(1), dir(1), 1), CrossdirError::Loop),
            (undelete(dir(1), dir(1), ROOT, 1), CrossdirError::Malformed),
            (undelete(ROOT, file(1), ROOT, 1), CrossdirError::Malformed),
            (undelete(file(2), file(1), ROOT, 1), CrossdirError::NotDirectory),
            (undelete(ROOT, 0, dir(1), 1), CrossdirError::Malformed),
            (purge(ROOT, ROOT, 1), CrossdirError::IsRoot),
            (purge(dir(1), file(1), 1), CrossdirError::Malformed),
            (purge(ROOT, file(1), 0), CrossdirError::Malformed),
        ];
        for (op, error) in cases {
            assert_eq!(run(op.clone()), Err(error.code()), "{op:?}");
        }
        run(Op::Move(moved(dir(1), file(3), dir(2)))).unwrap();
        run(rmdir(ROOT, dir(1))).unwrap();
        run(mkdir_path(ROOT, vec![name(b"n"); MKDIR_NAMES_MAX])).unwrap();
        run(exchange(dir(1), dir(3), dir(2), file(4))).unwrap();
        run(undelete(ROOT, dir(1), ROOT, 1)).unwrap();
        run(undelete(ROOT, file(1), dir(1), 1)).unwrap();
        run(purge(ROOT, file(1), 1)).unwrap();
        run(purge(dir(2), dir(1), 1)).unwrap();
    }

    /// A 0.2.0 driver would not unlock the replaced directory.
    #[test]
    fn replacing_a_directory_requires_valid_target_and_protocol_level() {
        let begin = |target, replaced_directory, level| {
            let op = Op::Move(pb::Move { replaced_directory, ..moved(dir(1), target, dir(1)) });
            let begun = prepare(&MemoryTable::default(), &op, SessionId(1), 1, level, None);
            begun.err().and_then(|error| CrossdirError::from_code(error.code))
        };
        assert_eq!(begin(dir(2), dir(3), LEVEL_PAST), Some(CrossdirError::UnsupportedVersion));
        for (target, replaced, refusal) in [
            (dir(2), dir(3), None),
            (dir(2), dir(2), Some(CrossdirError::Malformed)),
            (dir(2), dir(1), Some(CrossdirError::Malformed)),
            (dir(2), ROOT, Some(CrossdirError::IsRoot)),
            (dir(2), file(3), Some(CrossdirError::NotDirectory)),
            (file(2), dir(3), Some(CrossdirError::NotDirectory)),
        ] {
            assert_eq!(begin(target, replaced, LEVEL_PLACEHOLDERS), refusal);
        }
    }

    #[test]
    fn extra_mkdir_attributes_require_protocol_level() {
        let more = Some(pb::MoreAttributes::default());
        let op = Op::Mkdir(pb::Mkdir { parent: ROOT, name: name(b"n"), attributes: None, more });
        let begin = |level| {
            let begun = prepare(&MemoryTable::default(), &op, SessionId(1), 1, level, Some(ShardId(3)));
            begun.map(drop).map_err(|error| error.code)
        };
        assert_eq!(begin(LEVEL_PAST - 1), Err(CrossdirError::UnsupportedVersion.code()));
        assert_eq!(begin(LEVEL_PAST), Ok(()));
    }

    #[test]
    fn purge_snapshot_list_is_bounded_and_requires_protocol_level() {
        let begin = |snapshots, level| {
            let removal = Some(pb::Removal { pinned: vec![1; snapshots], ..Default::default() });
            let op =
                pb::PurgeInode { directory: ROOT, name: name(b"a"), died_at: 1, target: file(1), removal };
            let begun = prepare(&MemoryTable::default(), &Op::PurgeInode(op), SessionId(1), 1, level, None);
            begun.map(drop).map_err(|error| error.code)
        };
        assert_eq!(begin(PINS_MAX, LEVEL_PAST), Ok(()));
        assert_eq!(begin(PINS_MAX + 1, LEVEL_PAST), Err(CrossdirError::Malformed.code()));
        assert_eq!(begin(1, LEVEL_PAST - 1), Err(CrossdirError::UnsupportedVersion.code()));
    }

    #[test]
    fn extended_attributes_of_a_new_directory_are_bounded_before_they_are_logged() {
        let xattr = |name: &'static [u8], bytes: usize| pb::ExtendedAttribute {
            name: Bytes::from_static(name),
            value: vec![1; bytes].into(),
        };
        let begin = |xattrs: &[pb::ExtendedAttribute]| {
            let more = Some(pb::MoreAttributes { xattrs: xattrs.to_vec(), ..Default::default() });
            let command =
                run(Op::Mkdir(pb::Mkdir { parent: ROOT, name: name(b"n"), attributes: None, more }))?;
            let Some(pb::crossdir_command::Command::Begin(begin)) = command.command else {
                panic!("no begin")
            };
            let Some(Intent::Mkdir(mkdir)) = begin.op else { panic!("no mkdir") };
            Ok::<_, u32>(mkdir.more.unwrap_or_default().xattrs)
        };
        let most = xattr(b"a", XATTR_BYTES_MAX - 1);
        assert_eq!(begin(&vec![most.clone(); 9]), Ok(vec![most.clone()]));
        assert_eq!(begin(&[most, xattr(b"b", 0)]), Err(CrossdirError::Malformed.code()));
        assert_eq!(begin(&[xattr(b"", 0)]), Err(CrossdirError::InvalidName.code()));
    }

    #[test]
    fn placement_counts_new_directories_before_map_update() {
        let alive = |group| pb::GroupPlace { group, alive: true, ..Default::default() };
        let groups = vec![alive(5), alive(9)];
        let mut balance = Balance::from_map(&pb::ClusterMapReply { groups, ..Default::default() });
        let mut place_next = |op| place(&op, pb::Placing::Unknown, &mut balance, 0);
        assert_eq!(place_next(mkdir_path(ROOT, vec![name(b"n"); 2])), Some(ShardId(5)));
        // Shard 9 is the less loaded one until it has as many directories as shard 5.
        for _ in 0..2 {
            assert_eq!(place_next(mkdir(ROOT, b"n")), Some(ShardId(9)));
        }
        assert_eq!(place_next(mkdir(ROOT, b"n")), Some(ShardId(5)));
    }

    #[test]
    fn a_new_directory_needs_a_shard_that_is_alive() {
        let place_at = |op: &Op, groups| {
            let mut balance = Balance::from_map(&pb::ClusterMapReply { groups, ..Default::default() });
            place(op, pb::Placing::Unknown, &mut balance, 0)
        };
        let alive = vec![pb::GroupPlace { group: 5, alive: true, ..Default::default() }];
        assert_eq!(place_at(&mkdir(ROOT, b"n"), alive.clone()), Some(ShardId(5)));
        assert_eq!(place_at(&mkdir_path(dir(1), vec![name(b"n")]), alive.clone()), Some(ShardId(9)));
        assert_eq!(place_at(&rmdir(ROOT, dir(1)), alive), None);
        assert_eq!(place_at(&mkdir(ROOT, b"n"), Vec::new()), None);
        let begin =
            |op, shard| prepare(&MemoryTable::default(), &op, SessionId(1), 1, LEVEL_PAST, shard).map(drop);
        assert_eq!(begin(mkdir(ROOT, b"n"), None).unwrap_err().code, CrossdirError::Busy.code());
        assert_eq!(begin(rmdir(ROOT, dir(1)), None), Ok(()));
    }
}
