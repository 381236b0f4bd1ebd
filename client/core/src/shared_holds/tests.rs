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

/// Returns a span that differs from the spans of all other files.
fn span(file: InodeId) -> pb::Span {
    pb::Span { crc: file.0 as u32 ^ (file.0 >> 32) as u32, ..Default::default() }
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
    /// The size of every file.
    size: u64,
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
            size: 9,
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
        let attributes = |file: &InodeId| pb::Attributes {
            inode: file.0,
            home: top().0,
            size: self.size,
            ..Default::default()
        };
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
            Op::OpenMany(many) => {
                let open = |&file: &u64| pb::Opened {
                    attributes: Some(attributes(&InodeId(file))),
                    spans: vec![span(InodeId(file))],
                    all_spans: true,
                    ..Default::default()
                };
                Reply::OpenMany(pb::OpenManyReply { inodes: many.inodes.iter().map(open).collect() })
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

    /// Creates a directory with `count` files of `size` bytes, and caches its listing.
    fn listed(count: u64, size: u64) -> World {
        let mut world = World { size, ..World::new(count) };
        world.read(&list());
        world.requests = 0;
        world
    }

    /// Reads the contents of a file, and returns whether its spans were cached.
    fn read_contents(&mut self, n: u64) -> bool {
        let cached = self.holds.spans(file(n), self.now);
        match &cached {
            Some(spans) => assert_eq!(*spans, [span(file(n))]),
            None => self.requests += 1,
        }
        self.run_jobs();
        cached.is_some()
    }

    /// Reads the files `0..count` in a scattered order, and returns the number of requests.
    fn read_all_contents(&mut self, count: u64) -> usize {
        self.requests = 0;
        for n in 0..count {
            self.read_contents(n * 1531 % count);
        }
        self.requests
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

#[test]
fn small_files_read_in_random_order_need_few_requests_for_spans() {
    // Tiny files come in smaller batches, because their spans contain their bytes.
    for (size, requests_max) in [(1 << 10, 70), (4 << 10, 270), (12 << 10, 70), (200 << 10, 70)] {
        let mut world = World::listed(3000, size);
        let requests = world.read_all_contents(3000);
        assert!(requests <= requests_max, "{requests} for {size} bytes");
    }
}

#[test]
fn spans_are_prefetched_only_after_several_reads_of_small_files() {
    let mut world = World::listed(100, 12 << 10);
    world.read(&walk(0));
    let (requests, bytes) = (world.requests, world.holds.bytes());
    assert!((0..100).all(|n| world.read(&walk(n))) && world.read(&list()));
    assert!((0..3).all(|n| !world.read_contents(n)));
    assert_eq!((world.requests, world.holds.bytes()), (requests + 3, bytes));
    assert!(!world.read_contents(3));
    assert_eq!(world.read_all_contents(100), 0);

    assert_eq!(World::listed(100, 2 << 20).read_all_contents(100), 100);
}

#[test]
fn spans_are_dropped_with_their_name_or_when_stale_or_old() {
    let mut world = World::listed(10, 9);
    let names_bytes = world.holds.bytes();
    world.read_all_contents(10);
    world.send(&list(), |_| {});
    assert_eq!(world.read_all_contents(10), 0);
    assert!(world.holds.spans(file(1), world.now + READER_TRUST).is_none());

    assert!(world.read(&list()), "the lease is in use");
    world.holds.jobs(world.now + spans::KEPT_FOR);
    assert_eq!(world.holds.bytes(), names_bytes);

    let mut world = World::listed(10, 9);
    world.read_all_contents(10);
    world.holds.forget_spans(file(1));
    world.remove(2);
    assert_eq!([1, 2, 3].map(|n| world.read_contents(n)), [false, false, true]);
    world.recall(vec![top().0]);
    assert!(!world.read_contents(3));
    assert_eq!(world.holds.bytes(), 0);
}

#[test]
fn spans_use_only_the_memory_that_names_leave_free() {
    let mut world = World::listed(3000, 9);
    let names_bytes = world.holds.bytes();
    world.holds.bytes_max = (names_bytes + 1000) / 3 * 4;
    // One batch fits. The other files cost one request each, and cause no further batches.
    let requests = world.read_all_contents(3000);
    assert!((2700..2800).contains(&requests), "{requests}");

    world.holds.bytes_max = names_bytes;
    world.send(&list(), |_| {});
    assert_eq!(world.holds.bytes(), names_bytes);
    assert!(world.read(&list()));
}

#[test]
fn reading_files_of_a_listed_directory_takes_a_lease_and_prefetches_the_rest() {
    let open = |n| match walk(n) {
        Op::Walk(walk) => Op::Walk(pb::Walk { want_spans: true, ..walk }),
        _ => unreachable!(),
    };
    for (count, reads, takes_lease) in [
        (100, [open(7), open(50)], true),
        (100, [walk(7), walk(50)], false),
        (u64::from(READS_BEFORE) - 1, [open(7), open(20)], false),
    ] {
        let mut world = World { holds: SharedHoldCache::new("test".to_owned(), 7), ..World::new(count) };
        let listing = world.reply(&list());
        world.holds.note_unheld(SHARD, &list(), &listing, world.now);
        for read in reads {
            world.read(&read);
        }
        assert_eq!(world.holds.holds(top(), world.now), takes_lease, "{count}");
        assert!(!world.read_contents(3));
        assert_eq!(world.read_contents(11), takes_lease, "{count}");
    }
}
