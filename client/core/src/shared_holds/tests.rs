//! Tests a reader against a fake shard with one directory. Real shards and other clients are covered by the
//! simulation.

use bytes::Bytes;
use eggs_proto::lease::READER_TRUST;
use eggs_proto::{InodeType, ServiceError, ShardError};

use super::*;

const SHARD: ShardId = ShardId(3);

fn top() -> InodeId {
    InodeId::new(InodeType::Directory, SHARD, 1)
}

fn name(n: u64) -> Bytes {
    format!("{n:05}").into()
}

fn file(n: u64) -> InodeId {
    InodeId::new(InodeType::File, SHARD, n + 1)
}

fn walk(n: u64) -> Op {
    Op::Walk(pb::Walk {
        start: top().0,
        components: vec![name(n)],
        want_attributes: true,
        ..Default::default()
    })
}

fn list() -> Op {
    Op::List(pb::List { directory: top().0, want_attributes: true, ..Default::default() })
}

fn unlink(n: u64) -> pb::Write {
    let op = write_op::Op::Unlink(pb::Unlink { directory: top().0, name: name(n), ..Default::default() });
    pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() }
}

fn written(result: write_result::Result) -> Vec<pb::WriteResult> {
    vec![pb::WriteResult { result: Some(result), time: 1 }]
}

fn done() -> Vec<pb::WriteResult> {
    written(write_result::Result::Done(pb::Done {}))
}

struct World {
    holds: SharedHoldCache,
    now: Duration,
    names: BTreeMap<Bytes, InodeId>,
    session: u64,
    /// The renewal request that the leader has not replied to yet.
    kept: Option<Job>,
    requests: usize,
    ended: usize,
}

impl World {
    /// Creates a directory with the names `0..count`, and a reader that has a lease.
    fn new(count: u64) -> World {
        let mut world = World {
            holds: SharedHoldCache::new("test".to_owned(), 7).with_limits(1, BYTES_MAX),
            now: Duration::from_secs(100),
            names: (0..count).map(|n| (name(n), file(n))).collect(),
            session: 1,
            kept: None,
            requests: 0,
            ended: 0,
        };
        world.read(&walk(0));
        world.now += Duration::from_millis(250);
        world.run_jobs();
        world
    }

    fn reply(&self, op: &Op) -> Reply {
        let attributes =
            |file: &InodeId| pb::Attributes { inode: file.0, home: top().0, size: 9, ..Default::default() };
        match op {
            Op::Walk(walk) => {
                let policies = Some(pb::Policies::default());
                let mut reply = pb::WalkReply { inode: top().0, policies, ..Default::default() };
                if let Some(file) = self.names.get(&walk.components[0]) {
                    (reply.consumed, reply.inode, reply.directory) = (1, file.0, top().0);
                    reply.attributes = Some(attributes(file));
                } else {
                    let name = walk.components[0].escape_ascii();
                    reply.stopped = Some(ShardError::NotFound.with(format_args!("'{name}'")));
                }
                Reply::Walk(reply)
            }
            Op::List(list) => {
                let entry = |(name, file): (&Bytes, &InodeId)| pb::Entry {
                    name: name.clone(),
                    target: file.0,
                    attributes: Some(attributes(file)),
                    ..Default::default()
                };
                let mut rest = self.names.iter().filter(|(name, _)| **name > list.after_name).map(entry);
                let limit = if list.limit == 0 { 4096 } else { list.limit as usize };
                let entries = rest.by_ref().take(limit).collect();
                Reply::List(pb::ListReply { entries, more: rest.next().is_some(), ..Default::default() })
            }
            other => panic!("{other:?}"),
        }
    }

    fn grant(&self, share: Option<pb::Share>) -> Option<pb::Shared> {
        share.map(|share| pb::Shared { session: self.session, directories: share.directories })
    }

    fn renew(&mut self, job: &Job, recalled: Vec<u64>) {
        let reply = Reply::AwaitRecall(pb::AwaitRecallReply { session: self.session, latest: 0, recalled });
        self.holds.done(job, Some(&reply), None, self.now);
    }

    fn recall(&mut self, directories: Vec<u64>) {
        let kept = self.kept.take().unwrap();
        self.renew(&kept, directories);
        self.run_jobs();
    }

    fn run_jobs(&mut self) {
        let mut jobs = self.holds.jobs(self.now);
        while let Some(job) = jobs.pop() {
            match (&job.purpose, &job.op) {
                (SharedJobPurpose::Take { .. }, _) => {
                    let lease = write_result::Result::Lease(pb::LeaseReply { lease: 5, ends_at: 0 });
                    let reply = Reply::Write(pb::WriteReply { results: written(lease) });
                    self.holds.done(&job, Some(&reply), None, self.now);
                }
                (SharedJobPurpose::End, _) => {
                    self.ended += 1;
                    self.holds.done(&job, None, None, self.now);
                }
                (_, Op::AwaitRecall(op)) if op.wait_ms == 0 => self.renew(&job, Vec::new()),
                (_, Op::AwaitRecall(_)) => self.kept = Some(job.clone()),
                (_, op) => {
                    self.requests += 1;
                    let reply = self.reply(op);
                    let shared = self.grant(job.share());
                    self.holds.done(&job, Some(&reply), shared.as_ref(), self.now);
                }
            }
            jobs.extend(self.holds.jobs(self.now));
        }
    }

    /// Sends a read, and runs `meanwhile` after the shard has read but before its reply arrives.
    fn send(&mut self, op: &Op, meanwhile: impl FnOnce(&mut World)) {
        self.requests += 1;
        let Some(asked) = self.holds.ask(SHARD, op) else { return };
        let reply = self.reply(op);
        let shared = self.grant(asked.share.clone());
        meanwhile(self);
        self.holds.learn(&asked, op, &reply, shared.as_ref(), self.now);
    }

    /// Performs a read, and returns whether it was served from memory. Asserts that a cached reply equals the
    /// shard's reply.
    fn read(&mut self, op: &Op) -> bool {
        let answer = self.holds.answer(SHARD, op, self.now);
        match &answer {
            Some(answer) => assert_eq!(*answer, self.reply(op)),
            None => self.send(op, |_| {}),
        }
        self.run_jobs();
        answer.is_some()
    }

    fn remove(&mut self, n: u64) {
        let mut write = unlink(n);
        let writing = self.holds.begin_write(SHARD, &mut write).unwrap();
        assert!(write.reader.is_some());
        self.names.remove(&name(n));
        self.holds.end_write(writing, Some(&done()));
    }
}

#[test]
fn lookups_in_random_order_need_few_requests_per_page() {
    let mut world = World::new(3000);
    for n in 0..4000 {
        world.read(&walk(n * 1531 % 4000));
    }
    assert!(world.requests < 25, "{}", world.requests);
    assert!((0..4000).all(|n| world.read(&walk(n))) && world.read(&list()));
}

#[test]
fn own_write_invalidates_only_its_name() {
    let mut world = World::new(10);
    assert!(!world.read(&list()) && !world.read(&walk(0)));
    let writing = world.holds.begin_write(SHARD, &mut unlink(4)).unwrap();
    assert!(world.read(&walk(3)) && !world.read(&list()) && !world.read(&walk(4)) && !world.read(&walk(4)));
    world.names.remove(&name(4));
    world.holds.end_write(writing, Some(&done()));
    assert!(world.read(&walk(4)) && world.read(&list()));
}

#[test]
fn reply_overtaken_by_write_or_recall_is_not_cached() {
    for op in [walk(4), list()] {
        let mut world = World::new(10);
        world.send(&op, |world| world.remove(4));
        world.read(&walk(0));
        assert!(!world.read(&walk(4)));

        let mut world = World::new(10);
        world.send(&op, |world| {
            world.recall(vec![top().0]);
            world.names.remove(&name(4));
            // A later grant does not make the earlier reply current.
            world.read(&walk(0));
        });
        assert!(!world.read(&walk(4)));
    }
}

#[test]
fn cache_is_not_used_after_read_delegation_expires_or_leader_changes() {
    let mut world = World::new(10);
    assert!(!world.read(&walk(1)) && world.read(&walk(1)));
    assert!(world.holds.answer(SHARD, &walk(1), world.now + READER_TRUST).is_none());
    world.session += 1;
    world.recall(Vec::new());
    assert!(world.kept.as_ref().unwrap().gives_up_holds);
    assert!(!world.read(&walk(1)) && world.read(&walk(1)));
}

#[test]
fn lease_ends_after_unanswered_write_or_when_idle() {
    let mut world = World::new(10);
    let writing = world.holds.begin_write(SHARD, &mut unlink(4)).unwrap();
    world.holds.end_write(writing, None);
    world.run_jobs();
    assert!(world.ended == 1 && world.holds.is_idle());

    let mut world = World::new(10);
    world.now += IDLE;
    world.run_jobs();
    assert!(world.ended == 1 && world.holds.is_idle());
}

#[test]
fn directory_too_large_for_the_cache_is_released() {
    let mut world = World::new(1000);
    world.holds.bytes_max = 100_000;
    assert!(!world.read(&list()));
    assert_eq!(world.holds.bytes(), 0);
    world.now += Duration::from_secs(1);
    world.recall(Vec::new());
    let Op::AwaitRecall(renewal) = &world.kept.as_ref().unwrap().op else { panic!("it is a renewal") };
    assert_eq!(renewal.unwanted, [top().0]);
}
