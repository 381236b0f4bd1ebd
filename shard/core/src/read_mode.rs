//! Decides which replica's state a host uses to answer a read, and what must happen first.
//!
//! Current state is read from shards that this host leads, and consensus confirms that it is still the leader
//! (CO-7). History is read from any replica, but only once it can no longer change (SH-12), which is when the
//! shard's own clock has passed the requested instant. [`look_back`] returns the action to take until then.
//! The I/O shell performs that action and calls the function again.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError, group};
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{ServiceError, ShardError, ShardId, Time, pb};

use crate::cluster::Cluster;
use crate::gc_schedule::list_due;
use crate::read::read;
use crate::walk::walk;
use crate::{departed, read_access};

/// The next action for a historical read. After any action other than an answer or a refusal, the host tries
/// the read again.
#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    Answer(Box<Reply>),
    /// Refuse the read and name the leader, because only the leader can advance the shard's clock to the
    /// requested instant.
    AskLeader,
    /// Wait until the instant has passed on this host. It may already have passed on another host's clock.
    Wait(Duration),
    /// Send an empty command to each of these shards, which this host leads. The command advances the shard's
    /// own clock to now. From then on, no write gets an earlier instant, even if it is in flight or arrives
    /// after a crash.
    Settle(BTreeSet<ShardId>),
}

/// Whether a read is about the present or the past, which decides how a host answers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadKind {
    /// A read of the current state. See [`look`].
    Present(Present),
    /// A historical read. See [`look_back`].
    Past,
}

/// How a host reads the current state. The table in `eggs_proto` specifies this for each operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Present {
    /// A possibly stale read that does not confirm leadership, so the shard need not wake up for it. This is
    /// safe because garbage stays garbage (SH-17), and the garbage collector rechecks a directory that is due
    /// for collection before it removes anything.
    Old,
    /// A read that takes microseconds, because it only looks up a few rows and lists nothing.
    Brief,
    Long,
}

macro_rules! present {
    (
        {
            $($read:ident $text:literal $present:ident $asker:ident
                $module:ident::$function:ident $arguments:tt;)*
        }
        { $($other:ident $other_text:literal $other_present:ident $other_asker:ident;)* }
    ) => {
        fn present(op: &Op) -> Present {
            match op {
                $(Op::$read(_) => Present::$present,)*
                $(Op::$other(_) => Present::$other_present,)*
            }
        }
    };
}

eggs_proto::shard_requests!(present);

/// Classifies a request that is not a write.
pub fn read_kind(op: &Op) -> ReadKind {
    match op {
        Op::ListUntold(op) if op.may_be_old => ReadKind::Present(Present::Old),
        _ if instant(op).is_unset() => ReadKind::Present(present(op)),
        _ => ReadKind::Past,
    }
}

/// Returns the instant that a read is about, or an unset time for the present.
pub fn instant(op: &Op) -> Time {
    Time(match op {
        Op::Walk(op) => op.at,
        Op::List(op) => op.at,
        Op::Stat(op) => op.at,
        Op::GetSpans(_)
        | Op::GetPieces(_)
        | Op::ListLoans(_)
        | Op::GetLoanStates(_)
        | Op::ListMarked(_)
        | Op::GetSharing(_)
        | Op::ListWaiting(_)
        | Op::ListEden(_)
        | Op::StatEden(_)
        | Op::Check(_)
        | Op::OpenMany(_)
        | Op::AwaitChange(_)
        | Op::AwaitRecall(_)
        | Op::TestLock(_)
        | Op::ListKeys(_)
        | Op::ListFiles(_)
        | Op::ListServiceFiles(_)
        | Op::ListGarbage(_)
        | Op::GetPlaces(_)
        | Op::ListPolicies(_)
        | Op::ListUnderSpread(_)
        | Op::ListDue(_)
        | Op::GetTotals(_)
        | Op::ListChildren(_)
        | Op::ListUntold(_)
        | Op::ReadLog(_)
        | Op::Status(_)
        | Op::Write(_) => 0,
    })
}

/// Answers a read of one shard, a path walk that starts on that shard, or a query for the directories on all
/// shards that are due for garbage collection. `views` provides the shards that may be read here. Returns
/// `None` if `shard` is not among them. `reach` limits a caller with grants.
///
/// # Errors
/// Fails only if the state cannot be read. All other errors are returned as replies.
pub fn look<'a, T: Table + ?Sized + 'a>(
    views: impl Fn(ShardId) -> Option<&'a T>,
    shard: ShardId,
    (op, reach): (&Op, Option<&pb::Reach>),
    cluster: &Cluster,
    now: Time,
) -> Option<Result<Reply, TableError>> {
    let view = views(shard)?;
    let views = &views;
    if let Some(reach) = reach.filter(|_| departed::reads_dead_entries(op)) {
        let read = || departed::read(views, (shard, view), op, reach, cluster);
        return read_access::within(Some(reach), views, shard, op, read);
    }
    read_access::within(reach, views, shard, op, || match op {
        Op::Walk(op) => walk(views, op, cluster).map(|walked| walked.map_or_else(Reply::Error, Reply::Walk)),
        Op::ListGarbage(op) => crate::garbage::list(&ByRef(view), op, cluster).map(Reply::ListGarbage),
        Op::ListDue(due) => list_due(views, due).map(Reply::ListDue),
        Op::ListUntold(op) => {
            crate::totals::read::list_unpropagated(views, |_| false, op, now).map(Reply::ListUntold)
        }
        op => read(shard, view, op, now),
    })
}

/// Answers a historical read, or says what must happen first. `local` provides the state of every replica on
/// this host, and `led` only the shards that this host leads. A walk ends at the first shard whose history
/// can still change here.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn look_back<'a, T: Table + ?Sized + 'a>(
    local: impl Fn(ShardId) -> Option<&'a T>,
    led: impl Fn(ShardId) -> Option<&'a T>,
    shard: ShardId,
    (op, reach): (&Op, Option<&pb::Reach>),
    cluster: &Cluster,
    now: Time,
) -> Result<Next, TableError> {
    let at = instant(op);
    let ahead = at.since(now);
    if ahead > CLOCK_OFFSET_MAX {
        let error = ShardError::Malformed.with("that instant has not come yet");
        return Ok(Next::Answer(Box::new(Reply::Error(error))));
    }
    if !ahead.is_zero() {
        return Ok(Next::Wait(ahead));
    }
    let settled = |shard| local(shard).filter(|view| is_settled(&ByRef(*view), at));
    if let Some(answer) = look(settled, shard, (op, reach), cluster, now) {
        return answer.map(|answer| Next::Answer(Box::new(answer)));
    }
    if led(shard).is_none() {
        return Ok(Next::AskLeader);
    }
    let open = RefCell::new(BTreeSet::from([shard]));
    if let Op::Walk(op) = op {
        // The walk's result may still change, but running it shows which other shards must first advance
        // their clocks to the requested instant.
        let view = |shard| {
            let view = led(shard)?;
            if !is_settled(&ByRef(view), at) {
                open.borrow_mut().insert(shard);
            }
            Some(view)
        };
        let _ = walk(view, op, cluster)?;
    }
    Ok(Next::Settle(open.into_inner()))
}

/// Returns whether the shard's own clock has reached `at`, so that nothing can happen at or before that
/// instant any more. A later instant may still belong to a write that was proposed but is not applied yet.
fn is_settled(view: &dyn Table, at: Time) -> bool {
    // If the row cannot be read, the read itself will report that.
    group::clock(view).map_or(true, |clock| clock >= at)
}

#[cfg(test)]
mod tests {
    use eggs_machine::hash::StateHash;
    use eggs_machine::{Batch, Machine, MemoryTable, Tx};
    use eggs_proto::{InodeId, InodeType, pb};
    use prost::Message;

    use super::*;
    use crate::{ShardMachine, schema};

    const EARLIER: u64 = 1_000_000;
    const AT: u64 = 2_000_000;
    const LATER: u64 = 3_000_000;
    const NOW: Time = Time(4_000_000);

    /// A replica that has applied everything up to `clock`.
    fn replica(shard: ShardId, clock: u64) -> MemoryTable {
        let mut table = MemoryTable::default();
        let machine = ShardMachine { shard };
        let mut tx = Tx::new(&table, StateHash::default());
        machine.genesis(&mut tx).unwrap();
        let entry = pb::LogEntry { time: clock, ..Default::default() };
        group::apply(&machine, &mut tx, &entry.encode_to_vec()).unwrap();
        let (batch, _) = tx.finish();
        table.apply(batch);
        table
    }

    fn put(table: &mut MemoryTable, key: Vec<u8>, row: &impl Message) {
        table.apply(Batch { changes: vec![(key.into(), Some(row.encode_to_vec().into()))] });
    }

    #[test]
    fn reads_with_an_instant_are_historical() {
        let stat = |at| read_kind(&Op::Stat(pb::Stat { inode: InodeId::ROOT.0, at }));
        assert_eq!(stat(0), ReadKind::Present(Present::Brief));
        assert_eq!(stat(AT), ReadKind::Past);
        let garbage = Op::ListGarbage(pb::ListGarbage::default());
        assert_eq!(read_kind(&garbage), ReadKind::Present(Present::Old));
    }

    #[test]
    fn any_replica_answers_reads_of_settled_instants() {
        let root = InodeId::ROOT;
        let next = |clock, leads: bool, at| {
            let table = replica(root.shard(), clock);
            let op = Op::Stat(pb::Stat { inode: root.0, at });
            let local = |_: ShardId| Some(&table);
            let led = |_: ShardId| leads.then_some(&table);
            look_back(local, led, root.shard(), (&op, None), &Cluster::default(), NOW).unwrap()
        };
        for leads in [false, true] {
            let next = next(LATER, leads, AT);
            assert!(matches!(&next, Next::Answer(reply) if matches!(**reply, Reply::Stat(_))), "{next:?}");
        }
        assert_eq!(next(EARLIER, false, AT), Next::AskLeader);
        assert_eq!(next(EARLIER, true, AT), Next::Settle(BTreeSet::from([root.shard()])));

        let soon = NOW.saturating_add(CLOCK_OFFSET_MAX);
        assert_eq!(next(LATER, true, soon.0), Next::Wait(CLOCK_OFFSET_MAX));
        let refused = Reply::Error(ShardError::Malformed.with("that instant has not come yet"));
        assert_eq!(next(LATER, true, soon.next().0), Next::Answer(Box::new(refused)));
    }

    #[test]
    fn historical_path_walk_stops_at_first_shard_that_has_not_caught_up() {
        let root = InodeId::ROOT;
        let here = InodeId::ROOT.shard();
        let there = ShardId(here.0 ^ 1);
        let directory = InodeId::new(InodeType::Directory, there, 1);
        let next = |clock, as_second| {
            let mut first = replica(here, clock);
            let mut second = replica(there, EARLIER);
            let edge = pb::EdgeRow { target: directory.0, created_at: 1, ..Default::default() };
            put(&mut first, schema::living_key(root, b"d"), &edge);
            let row = pb::DirectoryRow { owner: root.0, ..Default::default() };
            put(&mut second, schema::directory_key(directory), &row);
            let views = |shard: ShardId| Some(if shard == here { &first } else { &second });
            let nowhere = pb::Walk { start: root.0, at: AT, ..Default::default() };
            let mut walk = pb::Walk { components: vec!["d".into()], ..nowhere.clone() };
            if as_second {
                walk = pb::Walk { second: Some(Box::new(walk)), ..nowhere };
            }
            look_back(views, views, here, (&Op::Walk(walk), None), &Cluster::default(), NOW).unwrap()
        };
        for as_second in [false, true] {
            assert_eq!(next(EARLIER, as_second), Next::Settle(BTreeSet::from([here, there])));
        }
        let Next::Answer(reply) = next(LATER, false) else { panic!("the first shard is settled") };
        let Reply::Walk(reply) = *reply else { panic!("a walk was asked for") };
        assert_eq!((reply.consumed, reply.inode), (1, directory.0));
        assert_eq!(reply.stopped, None);
    }
}
