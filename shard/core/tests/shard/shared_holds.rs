//! Tests for read delegations (shared holds, HO-9 to HO-12). They run a leader's in-memory state next to a
//! shard, with time controlled by the test.

mod changes;
mod links;

use std::time::Duration;

use eggs_proto::lease::{AWAIT_RECALL_MAX, HOLD_PAUSE, READER_LEASE};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{ShardError, pb};
use eggs_shard_core::shared_holds::{AdmittedWrite, SharedHoldAdmission, SharedHolds, Wake};

use crate::support::*;

const A_SECOND: Duration = Duration::from_secs(1);

struct Leader {
    shard: Shard,
    holds: SharedHolds,
    now: Duration,
    session: u64,
}

/// A command that is admitted, and not applied yet.
struct Proposed(pb::ShardCommand, AdmittedWrite);

impl Leader {
    /// Creates a leader whose shard has two directories in the root.
    fn new() -> (Leader, u64, u64) {
        let mut shard = Shard::raised();
        let one = shard.mkdir(100, ROOT, "a");
        let other = shard.mkdir(101, ROOT, "b");
        let mut leader = Leader { shard, holds: SharedHolds::default(), now: Duration::ZERO, session: 0 };
        leader.elect();
        (leader, one, other)
    }

    fn elect(&mut self) {
        self.session += 1;
        self.holds.forget(self.shard.shard);
        self.holds.lead(self.shard.shard, &self.shard.table, || self.session, self.now).unwrap();
    }

    fn apply(&mut self, command: &pb::ShardCommand) -> Result<Answer, ShardError> {
        let results = self.shard.apply(command);
        for effect in &self.shard.effects {
            self.holds.apply(self.shard.shard, effect, self.now);
        }
        answer(&results[0])
    }

    fn command(&mut self, op: Op) -> pb::ShardCommand {
        self.shard.prepare(vec![op], true).unwrap()
    }

    fn admit(
        &mut self,
        mut command: pb::ShardCommand,
        writer: Option<pb::Reader>,
    ) -> Result<Proposed, Duration> {
        match self.holds.admit(self.shard.shard, &self.shard.table, &mut command, writer, self.now).unwrap() {
            SharedHoldAdmission::Propose(flight) => Ok(Proposed(command, flight)),
            SharedHoldAdmission::Wait(until) => Err(until),
        }
    }

    fn propose(&mut self, op: Op, writer: Option<pb::Reader>) -> Result<Proposed, Duration> {
        let command = self.command(op);
        self.admit(command, writer)
    }

    fn land(&mut self, Proposed(command, flight): Proposed) -> Result<Answer, ShardError> {
        let answer = self.apply(&command);
        self.holds.landed(flight);
        answer
    }

    /// Puts a file into a directory, or returns the time until which the write must wait.
    fn put(&mut self, directory: u64, writer: Option<pb::Reader>) -> Result<(), Duration> {
        let proposed = self.propose(put_small(directory, "f", b"", pb::Replace::File), writer)?;
        self.land(proposed).unwrap();
        Ok(())
    }

    fn reader_with(&mut self, reach: Option<&pb::Reach>) -> pb::Reader {
        let token = self.shard.now;
        let take = self.command(Op::TakeReaderLease(pb::TakeReaderLease { token, holder: "here".into() }));
        let taken = self.apply(&pb::ShardCommand { reach: reach.cloned(), ..take });
        let Ok(Answer::Lease(taken)) = taken else { panic!("{taken:?}") };
        pb::Reader { lease: taken.lease, token }
    }

    fn reader(&mut self) -> pb::Reader {
        self.reader_with(None)
    }

    fn share_with(&mut self, reader: pb::Reader, directories: &[u64], reach: Option<&pb::Reach>) -> Vec<u64> {
        let share = pb::Share { reader: Some(reader), directories: directories.to_vec(), token: 0 };
        let shared = self.holds.grant(self.shard.shard, &self.shard.table, &share, reach, self.now).unwrap();
        shared.map_or_else(Vec::new, |shared| shared.directories)
    }

    fn share(&mut self, reader: pb::Reader, directories: &[u64]) -> Vec<u64> {
        self.share_with(reader, directories, None)
    }

    fn request(&self, reader: pb::Reader, acknowledged: u64) -> pb::AwaitRecall {
        let session = self.session;
        pb::AwaitRecall {
            reader: Some(reader),
            session,
            acknowledged,
            wait_ms: u32::MAX,
            unwanted: Vec::new(),
        }
    }

    fn ask(&mut self, op: &pb::AwaitRecall) -> Result<pb::AwaitRecallReply, ShardError> {
        self.holds.renew(self.shard.shard, op, None, self.now)?;
        self.holds.recalls(self.shard.shard, op)
    }

    /// Returns the home that a read reports for an inode, or 0.
    fn home(&self, inode: u64) -> u64 {
        let mut reply = self.shard.read(Read::Stat(pb::Stat { inode, at: 0 }));
        self.holds.add_homes(|_| Some(&self.shard.table), &mut reply).unwrap();
        let Reply::Stat(stat) = reply else { return 0 };
        stat.attributes.unwrap().home
    }

    /// Receives all recalls and acknowledges them.
    fn acknowledge_recalls(&mut self, reader: pb::Reader) -> Vec<u64> {
        let heard = self.ask(&self.request(reader, 0)).unwrap();
        self.ask(&self.request(reader, heard.latest)).unwrap();
        heard.recalled
    }
}

fn chmod(inode: u64) -> Op {
    Op::SetAttributes(pb::SetAttributes { inode, mode: Some(0o600), ..Default::default() })
}

fn local_move(old_directory: u64, name: &'static str, target: u64, new_directory: u64) -> Op {
    let old_name = name.into();
    let new_name = name.into();
    let replace = pb::Replace::File.into();
    Op::LocalMove(pb::LocalMove { old_directory, old_name, target, new_directory, new_name, replace })
}

#[test]
fn a_write_waits_until_its_recall_is_acknowledged() {
    let (mut leader, one, other) = Leader::new();
    let reader = leader.reader();
    let shard = leader.shard.shard;
    assert_eq!(leader.share(reader, &[one, 0, u64::MAX, one + 1000]), [one]);
    let request = leader.request(reader, 0);
    assert_eq!(leader.holds.renew(shard, &request, None, leader.now), Ok(AWAIT_RECALL_MAX));
    assert_eq!(leader.put(other, None), Ok(()));
    assert_eq!(leader.put(one, Some(reader)), Ok(()), "its own write recalls nothing");
    leader.holds.take_wakes();

    assert_eq!(leader.put(one, None), Err(READER_LEASE));
    assert_eq!(leader.holds.take_wakes(), [Wake::Reader(shard, reader.lease)]);
    assert_eq!(leader.ask(&request).unwrap().recalled, [one]);
    assert!(leader.put(one, None).is_err(), "that reply may be lost");
    assert_eq!(leader.acknowledge_recalls(reader), [one]);
    assert_eq!(leader.holds.take_wakes(), [Wake::Writers(shard)]);
    assert_eq!(leader.put(one, None), Ok(()));

    assert!(leader.share(reader, &[one]).is_empty());
    leader.now += HOLD_PAUSE;
    assert_eq!(leader.share(reader, &[one]), [one]);
}

#[test]
fn unresponsive_reader_delays_writes_only_once_for_one_lease_period() {
    let (mut leader, one, _) = Leader::new();
    let reader = leader.reader();
    leader.share(reader, &[one]);
    while leader.now < READER_LEASE {
        assert_eq!(leader.put(one, None), Err(READER_LEASE));
        leader.now += A_SECOND;
        assert_eq!(leader.ask(&leader.request(reader, 0)).unwrap().recalled, [one]);
    }
    assert_eq!(leader.put(one, None), Ok(()));
    assert_eq!(leader.acknowledge_recalls(reader), [one]);
    leader.now += 10 * HOLD_PAUSE;
    let again = leader.reader();
    assert!(leader.share(again, &[one]).is_empty(), "HO-12");
    leader.now += 30 * HOLD_PAUSE;
    assert_eq!(leader.share(reader, &[one]), [one]);
}

#[test]
fn write_that_joins_a_wait_prevents_new_delegations_on_its_other_directory() {
    let (mut leader, one, other) = Leader::new();
    leader.put(one, None).unwrap();
    let stalled = leader.reader();
    let second = leader.reader();
    assert_eq!(leader.share(stalled, &[one]), [one]);
    assert_eq!(leader.put(one, None), Err(READER_LEASE));

    leader.now += A_SECOND;
    assert_eq!(leader.propose(local_move(one, "f", 0, other), None).err(), Some(READER_LEASE));
    assert!(leader.share(second, &[other]).is_empty(), "HO-12");
}

#[test]
fn the_lease_of_a_dead_reader_ends_and_leaves_no_timer() {
    let (mut leader, one, _) = Leader::new();
    let reader = leader.reader();
    let shard = leader.shard.shard;
    leader.share(reader, &[one]);
    leader.shard.verify();
    assert!(leader.holds.due(READER_LEASE - A_SECOND).is_empty());
    leader.now = READER_LEASE;
    assert_eq!(leader.holds.due(leader.now), [shard]);
    let end = leader.holds.expiry(shard, leader.now).unwrap();
    assert_eq!(leader.ask(&leader.request(reader, 0)), Err(ShardError::LeaseEnded), "its end is proposed");
    leader.apply(&end).unwrap();
    assert!(leader.holds.due(leader.now + A_SECOND).is_empty());
    assert_eq!((leader.holds.holds(), leader.holds.next()), (0, None));
    leader.shard.verify();
}

#[test]
fn new_leader_blocks_writes_until_readers_drop_all_read_delegations() {
    let (mut leader, one, other) = Leader::new();
    let living = leader.reader();
    let dead = leader.reader();
    let of_old_session = leader.request(living, 0);
    leader.now += A_SECOND;
    leader.elect();
    let until = leader.now + READER_LEASE;
    assert_eq!(leader.ask(&of_old_session).unwrap().session, leader.session);
    assert!(leader.share(living, &[one]).is_empty());
    assert_eq!(leader.put(other, Some(dead)), Err(until));
    assert!(leader.propose(start(other, None), None).is_ok(), "no reader sees this");
    leader.acknowledge_recalls(living);
    assert_eq!(leader.share(living, &[one]), [one]);
    assert_eq!(leader.put(other, Some(dead)), Ok(()));
    assert_eq!(leader.put(other, None), Err(until));
    leader.now = until;
    assert_eq!(leader.put(other, None), Ok(()));
}

#[test]
fn read_delegation_is_not_granted_while_a_write_may_be_in_flight() {
    let (mut leader, one, other) = Leader::new();
    let reader = leader.reader();
    // The command's handler is cancelled, so it never reports the outcome.
    let Proposed(command, _) = leader.propose(chmod(one), None).unwrap();
    leader.apply(&command).unwrap();
    assert!(leader.share(reader, &[one]).is_empty());
    leader.put(other, None).unwrap();
    assert_eq!(leader.share(reader, &[one]), [one]);

    let Proposed(command, _) = leader.propose(chmod(other), None).unwrap();
    leader.apply(&command).unwrap();
    leader.holds.applied_all(leader.shard.shard);
    assert_eq!(leader.share(reader, &[other]), [other]);
}

#[test]
fn attribute_change_accounts_for_in_flight_move() {
    let (mut leader, one, other) = Leader::new();
    let reader = leader.reader();
    let file = leader.shard.put(one, "f", b"");
    let moving = leader.propose(local_move(one, "f", file, other), None).unwrap();
    let changing = leader.propose(chmod(file), None).unwrap();
    leader.land(moving).unwrap();
    assert!(leader.share(reader, &[other]).is_empty());
    leader.land(changing).unwrap();
    assert_eq!(leader.share(reader, &[other]), [other]);
    assert_eq!(leader.home(file), other);
}

#[test]
fn delayed_duplicate_request_does_not_end_newer_read_delegation() {
    let (mut leader, one, _) = Leader::new();
    let reader = leader.reader();
    leader.share(reader, &[one]);
    let giving_back = pb::AwaitRecall { unwanted: vec![one], ..leader.request(reader, 0) };
    let heard = leader.ask(&giving_back).unwrap();
    assert_eq!(heard.recalled, [one]);
    assert!(leader.share(reader, &[one]).is_empty());
    let acknowledging = leader.request(reader, heard.latest);
    leader.ask(&acknowledging).unwrap();
    assert_eq!(leader.holds.holds(), 0);

    assert_eq!(leader.share(reader, &[one]), [one]);
    leader.ask(&giving_back).unwrap();
    leader.ask(&acknowledging).unwrap();
    assert!(leader.put(one, None).is_err());
}

#[test]
fn reader_lease_requires_its_token() {
    let (mut leader, one, other) = Leader::new();
    let reader = leader.reader();
    let lease = reader.lease;
    let wrong = pb::Reader { token: reader.token + 1, ..reader };
    leader.share(reader, &[one]);
    assert!(leader.share(wrong, &[other]).is_empty());
    assert!(leader.put(one, Some(wrong)).is_err());
    assert_eq!(leader.ask(&leader.request(wrong, u64::MAX)), Err(ShardError::LeaseEnded));
    for op in [
        Op::EndReaderLease(pb::EndReaderLease { reader: Some(wrong) }),
        Op::EndLease(pb::EndLease { lease }),
        Op::RenewLease(pb::RenewLease { lease }),
    ] {
        assert_eq!(leader.shard.refused(op), ShardError::LeaseEnded);
    }
    let expire = Op::ExpireReaderLease(pb::ExpireReaderLease { lease });
    assert_eq!(leader.shard.refused(expire), ShardError::Unauthorized);
    assert!(leader.put(one, None).is_err());

    let end = leader.command(Op::EndReaderLease(pb::EndReaderLease { reader: Some(reader) }));
    leader.apply(&end).unwrap();
    assert_eq!(leader.put(one, None), Ok(()));
    leader.shard.verify();
}

#[test]
fn user_with_grants_gets_and_recalls_delegations_only_in_its_access_area() {
    let (mut leader, own, foreign) = Leader::new();
    leader.shard.ok(Op::MarkArea(pb::MarkArea { inode: own, area: 1, ..Default::default() }));
    let grants = vec![pb::Grant { area: 1, role: pb::UserRole::Writer.into() }];
    let reach = pb::Reach { user: "ann".into(), number: 7, grants, ..Default::default() };
    let ann = leader.reader_with(Some(&reach));
    let operator = leader.reader();
    assert_eq!(leader.share_with(ann, &[ROOT, own, foreign], Some(&reach)), [own]);

    leader.share(operator, &[foreign]);
    let command = pb::ShardCommand { reach: Some(reach.clone()), ..leader.command(chmod(foreign)) };
    let proposed = leader.admit(command, None).unwrap();
    assert_eq!(leader.land(proposed), Err(ShardError::Unauthorized));
    assert!(leader.acknowledge_recalls(operator).is_empty());

    let shard = leader.shard.shard;
    let request = leader.request(ann, 0);
    assert!(leader.holds.renew(shard, &request, Some(&reach), leader.now).is_ok());
    let revoked = pb::Reach { number: 8, ..reach };
    assert_eq!(leader.holds.renew(shard, &request, Some(&revoked), leader.now), Err(ShardError::LeaseEnded));
}

#[test]
fn read_and_write_delegations_exclude_each_other() {
    let (mut leader, directory, _) = Leader::new();
    let reader = leader.reader();
    leader.share(reader, &[directory]);
    let take = pb::TakeLease { lifetime_ms: 600_000, token: 9, ..Default::default() };
    let Answer::Lease(taken) = leader.shard.ok(Op::TakeLease(take)) else { panic!("no lease") };
    let mut hold = leader.command(Op::TakeHold(pb::TakeHold { lease: taken.lease, directory }));
    hold.ops[0].token = 9;
    assert!(leader.admit(hold.clone(), None).is_err());
    leader.acknowledge_recalls(reader);
    let proposed = leader.admit(hold, None).unwrap();
    leader.land(proposed).unwrap();
    leader.now += HOLD_PAUSE;
    assert!(leader.share(reader, &[directory]).is_empty());
    leader.shard.ok(Op::EndLease(pb::EndLease { lease: taken.lease }));
    assert_eq!(leader.share(reader, &[directory]), [directory]);
}

#[test]
fn a_thousand_readers_log_nothing_and_wake_a_writer_once() {
    let (mut leader, one, other) = Leader::new();
    let readers: Vec<pb::Reader> = (0..1000).map(|_| leader.reader()).collect();
    for &reader in &readers {
        assert_eq!(leader.share(reader, &[one]), [one]);
    }
    for _ in 0..10 {
        leader.now += AWAIT_RECALL_MAX;
        assert!(readers.iter().all(|&reader| leader.acknowledge_recalls(reader).is_empty()));
        assert!(leader.holds.due(leader.now).is_empty());
    }
    leader.put(other, None).unwrap();
    assert!(leader.holds.take_wakes().is_empty());

    assert!(leader.put(one, None).is_err());
    assert!(leader.put(one, None).is_err());
    assert_eq!(leader.holds.take_wakes().len(), readers.len());
    assert!(readers.iter().all(|&reader| leader.acknowledge_recalls(reader) == [one]));
    assert_eq!(leader.holds.take_wakes(), [Wake::Writers(leader.shard.shard)]);
    assert_eq!(leader.put(one, None), Ok(()));
}

#[test]
fn reader_lease_needs_level_4_and_has_stable_encoding() {
    let take = Op::TakeReaderLease(pb::TakeReaderLease { token: 1, holder: "h".into() });
    assert_eq!(Shard::at_level(LEVEL_0_4_0 - 1).refused(take.clone()), ShardError::UnsupportedVersion);
    let mut shard = Shard::raised();
    shard.ok(take);
    let rows = shard.rows();
    let (_, row) = rows.iter().find(|(key, _)| key[0] == b'I').unwrap();
    assert_eq!(row[..], [0x12, 1, b'h', 0x81, 0x14, 1, 0, 0, 0, 0, 0, 0, 0]);
}
