//! Leases, locks and keys. Every command takes a second of the shard's time.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::Batch;
use eggs_proto::lease::{CLAIMS_MAX, KEYS_MAX, LEASES_MAX, VALUE_BYTES_MAX};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pb::LockAction::{self, Cancel, Keep, Try, Unlock, Wait};
use eggs_proto::pb::LockRange;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{ShardError, pb};
use eggs_shard_core::leases::{Effect, Timers, subject};
use eggs_shard_core::schema;
use proptest::prelude::*;
use prost::Message as _;

use crate::support::*;

const READ: LockRange = LockRange { first: 0, last: u64::MAX, exclusive: false, any_byte: false };
const WRITE: LockRange = LockRange { exclusive: true, ..READ };

fn file(range: LockRange) -> pb::FileLock {
    pb::FileLock { identity: ROOT + 7, kind: pb::LockKind::Fcntl.into(), range: Some(range) }
}

fn take(lingers: bool) -> Op {
    Op::TakeLease(pb::TakeLease {
        lifetime_ms: 30_000,
        holder: "ada".to_owned(),
        lingers,
        ..Default::default()
    })
}

fn set_lock(lease: u64, sequence: u64, action: LockAction, lock: pb::FileLock) -> Op {
    Op::SetLock(pb::SetLock { lease, sequence, action: action.into(), lock: Some(lock) })
}

fn put_key(directory: u64, name: &str, expected: Option<u64>, lifetime_ms: u32) -> Op {
    Op::PutKey(pb::PutKey {
        directory,
        name: name.to_owned().into(),
        value: "v".into(),
        expected,
        lifetime_ms,
    })
}

fn fenced(mut op: Op, at: u64) -> Op {
    if let Op::PutSmall(pb::PutSmall { not_after, .. }) | Op::LinkEden(pb::LinkEden { not_after, .. }) =
        &mut op
    {
        *not_after = at;
    }
    op
}

impl Shard {
    /// Runs an operation that must succeed, and returns its instant, which is the id of a lease or the number
    /// of a key.
    fn numbered(&mut self, op: Op) -> u64 {
        self.ok(op);
        self.now
    }

    fn leases<const N: usize>(&mut self) -> [u64; N] {
        std::array::from_fn(|_| self.numbered(take(false)))
    }

    fn lock_range(&mut self, lease: u64, action: LockAction, range: LockRange) -> pb::LockReply {
        let Answer::Lock(reply) = self.ok(set_lock(lease, self.now, action, file(range))) else { panic!() };
        self.verify();
        reply
    }

    fn grants(&mut self, lease: u64, action: LockAction, range: LockRange) -> bool {
        self.lock_range(lease, action, range).number != 0
    }

    /// Returns a lease's notifications about the last command, and checks that its reads were woken if there
    /// are any.
    fn news(&self, lease: u64) -> pb::AwaitChangeReply {
        let op = pb::AwaitChange { lease, seen: self.now - 1, ..Default::default() };
        let is_woken = self.effects.contains(&Effect::Changed(subject(&op)));
        let Reply::AwaitChange(news) = self.read(Read::AwaitChange(op)) else { panic!() };
        assert_eq!(is_woken, news.version == self.now);
        news
    }

    fn keys(&self, directory: u64, after: &'static str) -> Result<pb::ListKeysReply, ShardError> {
        match self.read(Read::ListKeys(pb::ListKeys {
            directory,
            after_name: after.into(),
            ..Default::default()
        })) {
            Reply::ListKeys(reply) => Ok(reply),
            Reply::Error(error) => Err(code(&error)),
            other => panic!("{other:?}"),
        }
    }

    fn lease_rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.rows().into_iter().filter(|(key, _)| b"IJOYZ".contains(&key[0])).collect()
    }

    fn overwrite(&mut self, key: &[u8], value: Option<Vec<u8>>) {
        self.table.apply(Batch { changes: vec![(key.to_vec().into(), value.map(Into::into))] });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Uses the last bytes of a file, where sums overflow.
    #[test]
    fn range_locks_match_per_byte_model(steps in prop::collection::vec((0..3usize, 0..8u64, 0..8u64, 0..3u8), 1..40)) {
        let mut shard = Shard::raised();
        let mut bytes = BTreeMap::new();
        let leases: [u64; 3] = shard.leases();
        for (who, a, b, mode) in steps {
            let lease = leases[who];
            let exclusive = mode == 2;
            let range = LockRange { first: u64::MAX - a.max(b), last: u64::MAX - a.min(b), exclusive, ..READ };
            let within = range.first..=range.last;
            if mode == 0 {
                shard.lock_range(lease, Unlock, range);
                bytes.retain(|(of, byte), _| *of != lease || !within.contains(byte));
                continue;
            }
            let is_free = !bytes.iter().any(|((of, byte), alone)| *of != lease && within.contains(byte) && (*alone || exclusive));
            let Reply::TestLock(tested) = shard.read(Read::TestLock(pb::TestLock { lease, lock: Some(file(range)) })) else { panic!() };
            prop_assert_eq!((tested.blocker.is_none(), shard.grants(lease, Try, range)), (is_free, is_free));
            bytes.extend(within.filter(|_| is_free).map(|byte| ((lease, byte), exclusive)));
        }
        shard.batch(leases.map(|lease| Op::EndLease(pb::EndLease { lease })).into());
        shard.verify();
        prop_assert!(shard.lease_rows().is_empty());
    }
}

#[test]
fn waiters_are_served_in_order_and_dead_ones_are_skipped() {
    let mut shard = Shard::raised();
    let [holder, first, second, third] = shard.leases();
    assert!(shard.grants(holder, Wait, WRITE));
    assert!([first, second, third].iter().all(|&lease| shard.lock_range(lease, Wait, WRITE).queued));
    shard.lock_range(holder, Unlock, WRITE);
    assert_eq!((shard.news(first).called, shard.news(second).called), (vec![file(WRITE)], vec![]));
    assert!(!shard.grants(holder, Try, WRITE) && !shard.grants(second, Wait, WRITE));
    shard.lock_range(first, Cancel, WRITE);
    assert_eq!(shard.news(second).called, [file(WRITE)]);
    assert_eq!((0..20).position(|_| shard.grants(third, Wait, WRITE)), Some(14));
}

#[test]
fn new_readers_yield_to_waiting_writer_for_limited_time() {
    let mut shard = Shard::raised();
    let [reader, writer, late] = shard.leases();
    assert!(shard.grants(reader, Wait, READ) && !shard.grants(writer, Wait, WRITE));
    assert!(shard.grants(reader, Wait, WRITE) && shard.grants(reader, Wait, READ), "a holder does not yield");
    let passes = |_| !shard.grants(writer, Wait, WRITE) && shard.grants(late, Wait, READ);
    assert_eq!((0..40).position(passes), Some(30));
}

#[test]
fn lock_on_any_free_byte_gets_its_own_byte_and_does_not_conflict_with_flock() {
    let mut shard = Shard::raised();
    let slot = LockRange { last: 2, any_byte: true, ..WRITE };
    let [a, b, c, d] = shard.leases();
    assert_eq!([a, b, c].map(|lease| shard.lock_range(lease, Try, slot).first), [0, 1, 2]);
    assert!(shard.lock_range(d, Wait, slot).queued);
    shard.ok(Op::EndLease(pb::EndLease { lease: b }));
    assert_eq!(shard.news(d).called, [file(slot)]);
    assert_eq!(shard.lock_range(d, Wait, slot).first, 1);
    let flock = pb::FileLock { kind: pb::LockKind::Flock.into(), ..file(WRITE) };
    assert!(matches!(shard.ok(set_lock(a, shard.now, Try, flock)), Answer::Lock(reply) if reply.number != 0));
}

#[test]
fn try_lock_waits_for_the_reply_of_a_mount_that_caches_the_lock() {
    let mut shard = Shard::raised();
    let (mount, [other]) = (shard.numbered(take(true)), shard.leases());
    assert!(shard.grants(mount, Try, WRITE));
    for answer in [Keep, Unlock] {
        assert!(shard.lock_range(other, Try, READ).queued);
        assert_eq!(shard.news(mount).tried, [file(READ)]);
        shard.lock_range(mount, answer, WRITE);
        assert_eq!(shard.news(other).called, [file(READ)]);
        let reply = shard.lock_range(other, Try, READ);
        assert_eq!((reply.queued, reply.number != 0), (false, answer == Unlock));
    }
    assert!(shard.grants(mount, Try, READ) && !shard.grants(other, Wait, WRITE));
    assert_eq!(shard.news(mount).wanted, [file(WRITE)]);
}

#[test]
fn lease_expiry_requires_both_clocks_and_renewal_count() {
    let mut shard = Shard::raised();
    let mut timers = Timers::default();
    let second = Duration::from_secs;
    let [lease] = shard.leases();
    timers.lead(shard.shard, &shard.table, second(100)).unwrap();
    assert!(timers.due(second(129)).is_empty());
    let (_, end) = timers.due(second(130)).remove(0);
    assert_eq!(answer(&shard.apply(&end)[0]), Err(ShardError::Changed), "the cluster's time is behind");
    shard.ok(Op::RenewLease(pb::RenewLease { lease }));
    shard.effects.iter().for_each(|effect| timers.apply(shard.shard, effect, second(131)));
    shard.now += 100 * SECOND;
    assert_eq!(answer(&shard.apply(&end)[0]), Err(ShardError::Changed), "it was renewed");
    assert_eq!(timers.next(), Some(second(161)));
    assert!(timers.due(second(200)).is_empty(), "the leader has stood still");
    answer(&shard.apply(&timers.due(second(300))[0].1)[0]).unwrap();
    shard.effects.iter().for_each(|effect| timers.apply(shard.shard, effect, second(300)));
    assert_eq!(timers.next(), None);
    assert_eq!(shard.refused(Op::RenewLease(pb::RenewLease { lease })), ShardError::LeaseEnded);
}

#[test]
fn late_publications_are_refused() {
    let mut shard = Shard::raised();
    let pb::EdenReply { file, cookie, .. } = eden(shard.ok(start(ROOT, None)));
    let link = pb::LinkEden { file, cookie, directory: ROOT, name: "g".into(), ..Default::default() };
    for op in [put_small(ROOT, "f", b"", pb::Replace::File), Op::LinkEden(link)] {
        assert_eq!(shard.refused(fenced(op.clone(), shard.now + SECOND - 1)), ShardError::Fenced);
        shard.ok(fenced(op, shard.now + SECOND));
    }
}

#[test]
fn keys_support_compare_and_set_and_expire_with_their_leases() {
    let mut shard = Shard::raised();
    let first = shard.numbered(put_key(ROOT, "k", Some(0), 1000));
    assert_eq!(shard.refused(put_key(ROOT, "k", Some(0), 0)), ShardError::Exists);
    let second = shard.numbered(put_key(ROOT, "k", Some(first), 1000));
    assert_eq!(shard.refused(put_key(ROOT, "k", Some(first), 0)), ShardError::Changed);
    assert_eq!(shard.refused(Op::EndLease(pb::EndLease { lease: first })), ShardError::LeaseEnded);
    assert_eq!(shard.keys(ROOT, "").unwrap().version, second);
    shard.ok(Op::EndLease(pb::EndLease { lease: second }));
    for name in ["k", ""] {
        let watch = pb::AwaitChange { directory: ROOT, name: name.into(), ..Default::default() };
        assert!(shard.effects.contains(&Effect::Changed(subject(&watch))));
    }
    assert!(shard.lease_rows().is_empty());
    shard.verify();
}

#[test]
fn keys_are_paginated_and_purged_with_their_directory() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(3, ROOT, "d");
    shard.batch((0..512).map(|n| put_key(directory, &format!("{n:03}"), None, 0)).collect());
    shard.ok(put_key(directory, "last", None, 1000));
    let pages = ["", "511"].map(|after| shard.keys(directory, after).unwrap());
    assert_eq!(pages.map(|page| (page.keys.len(), page.more)), [(512, true), (1, false)]);
    let died_at =
        shard.numbered(Op::LocalRmdir(pb::LocalRmdir { parent: ROOT, name: "d".into(), target: directory }));
    assert_eq!(shard.keys(directory, ""), Err(ShardError::NotFound));
    assert_eq!(shard.refused(put_key(directory, "k", None, 0)), ShardError::NotFound);
    let transaction = 4;
    let name = "d".into();
    let target = directory;
    shard.ok(Op::LockDirectory(pb::LockDirectory {
        transaction,
        directory,
        removed: true,
        ..Default::default()
    }));
    shard.ok(Op::PurgeDeadEdge(pb::PurgeDeadEdge {
        transaction,
        directory: ROOT,
        name,
        died_at,
        target,
        removal: None,
    }));
    shard.ok(Op::PurgeDirectory(pb::PurgeDirectory { transaction, directory }));
    assert!(shard.lease_rows().is_empty());
    shard.verify();
}

#[test]
fn invalid_stale_and_excess_requests_change_nothing() {
    let mut shard = Shard::raised();
    let ([lease], key) = (shard.leases(), shard.numbered(put_key(ROOT, "k", None, 1000)));
    shard.ok(set_lock(lease, 2, Try, file(WRITE)));
    let meta: pb::ShardMetaRow = schema::get(&shard.table, schema::META_KEY).unwrap().unwrap();
    let full = pb::ShardMetaRow { leases: LEASES_MAX, claims: CLAIMS_MAX, keys: KEYS_MAX, ..meta };
    shard.overwrite(schema::META_KEY, Some(full.encode_to_vec()));
    let large = pb::PutKey { value: vec![0; VALUE_BYTES_MAX + 1].into(), ..Default::default() };
    for (op, error) in [
        (set_lock(lease, 1, Unlock, file(WRITE)), ShardError::StaleSession),
        (set_lock(1, 3, Try, file(WRITE)), ShardError::LeaseEnded),
        (set_lock(key, 3, Try, file(WRITE)), ShardError::Malformed),
        (set_lock(lease, 3, Try, file(LockRange { first: 2, last: 1, ..READ })), ShardError::Malformed),
        (set_lock(lease, 3, Try, pb::FileLock { kind: 2, ..file(READ) }), ShardError::Malformed),
        (set_lock(lease, 3, Try, pb::FileLock { identity: 7, ..file(READ) }), ShardError::Malformed),
        (Op::ExpireLease(pb::ExpireLease { lease, renewals: 0 }), ShardError::Unauthorized),
        (put_key(ROOT, "k", None, 999), ShardError::Malformed),
        (put_key(ROOT, "", None, 0), ShardError::InvalidName),
        (Op::PutKey(large), ShardError::TooLarge),
        (take(false), ShardError::TooMany),
        (put_key(ROOT, "new", None, 0), ShardError::TooMany),
        (set_lock(lease, 3, Try, file(LockRange { last: 1, ..READ })), ShardError::TooMany),
    ] {
        assert_eq!(shard.refused(op), error);
    }
    shard.ok(put_key(ROOT, "k", None, 0));
    let renew = Op::RenewLease(pb::RenewLease { lease });
    let end = Op::EndLease(pb::EndLease { lease });
    for op in [renew, set_lock(lease, 3, Unlock, file(WRITE)), end] {
        assert!(!op.needs_room(), "{op:?}");
        shard.ok(op);
    }
}

#[test]
fn leases_locks_and_keys_require_their_level() {
    let mut shard = Shard::at_level(LEVEL_PAST);
    let late = fenced(put_small(ROOT, "f", b"", pb::Replace::File), 1);
    for (op, is_known) in [(take(false), false), (put_key(ROOT, "k", None, 0), false), (late, true)] {
        assert_eq!(shard.refused(op.clone()), ShardError::UnsupportedVersion);
        let logged = pb::ChosenOp { op: Some(pb::WriteOp { op: Some(op) }), ..Default::default() };
        assert_eq!(
            answer(
                &shard.apply(&pb::ShardCommand {
                    ops: vec![logged],
                    by: String::new(),
                    reach: None,
                    date: 0
                })[0]
            )
            .is_ok(),
            is_known
        );
    }
}

/// Builds a shard with every kind of lease row, with every field set.
fn sample() -> Shard {
    let mut shard = Shard::raised();
    let (mount, [other]) = (shard.numbered(take(true)), shard.leases());
    shard.ok(Op::RenewLease(pb::RenewLease { lease: mount }));
    shard.lock_range(mount, Try, WRITE);
    shard.lock_range(other, Try, LockRange { first: 1, last: 2, any_byte: true, ..WRITE });
    shard.lock_range(mount, Keep, WRITE);
    shard.ok(put_key(ROOT, "k", None, 1000));
    shard
}

#[test]
fn lease_row_encoding_is_stable() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let counts = pb::ShardMetaRow { leases: 1, claims: 2, keys: 3, ..Default::default() };
    assert_eq!(hex(&counts.encode_to_vec()), "d00501d80502e00503");
    let rows: String =
        sample().lease_rows().iter().map(|(key, value)| format!("{} {}\n", hex(key), hex(value))).collect();
    assert!(rows == include_str!("golden_leases.txt"), "stored rows have changed:\n{rows}");
}

#[test]
fn fsck_finds_every_missing_row_and_conflicts() {
    let finds = |key: &[u8], value, invariant| {
        let mut shard = sample();
        shard.overwrite(key, value);
        assert!(shard.findings().iter().any(|finding| finding.starts_with(invariant)), "{key:?}");
    };
    for (key, value) in sample().lease_rows() {
        finds(&key, None, "LE-4");
        if key[0] == schema::LOCKS {
            let mut row = pb::LocksRow::decode(&value[..]).unwrap();
            row.held.append(&mut row.queue);
            finds(&key, Some(row.encode_to_vec()), "LE-3");
        }
    }
}
