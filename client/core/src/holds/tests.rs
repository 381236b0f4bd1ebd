//! Tests a holder against a fake shard, which accepts everything except reserved places and waiting
//! contents, and records the operations that it receives.

mod journal;

use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeType, ServiceError, ShardError};

use super::*;

const SHARD: ShardId = ShardId(3);
const LEASE: u64 = 1;

fn directory(counter: u64) -> InodeId {
    InodeId::new(InodeType::Directory, SHARD, counter)
}

struct World {
    holds: Holds,
    now: Duration,
    next_id: u64,
    /// The changes that have reached the shard.
    sent: Vec<Op>,
}

impl World {
    /// Creates a client that holds the empty directories 1 and 2.
    fn new(covers_files: bool) -> World {
        let mut holds = Holds::new("test".to_owned(), 7, true);
        holds.set_covers_files(covers_files);
        let mut world = World { holds, now: Duration::from_secs(1), next_id: 100, sent: Vec::new() };
        for counter in [1, 1, 1, 2] {
            world.change(&Op::PutSmall(put(directory(counter), "warm")), Urgency::Usual);
        }
        world.run();
        world
    }

    fn change(&mut self, op: &Op, urgency: Urgency) -> Change {
        self.holds.change(
            SHARD,
            op,
            urgency,
            Now { steady: self.now, time: Time(self.now.as_nanos() as u64) },
        )
    }

    fn queue(&mut self, op: &Op, urgency: Urgency) -> Written {
        match self.change(op, urgency) {
            Change::Answered(result) => result.result.unwrap(),
            other => panic!("{op:?} is not answered: {other:?}"),
        }
    }

    fn make(&mut self, name: &'static str) -> u64 {
        let Written::Link(reply) = self.queue(&Op::PutSmall(put(directory(1), name)), Urgency::Usual) else {
            panic!("no link");
        };
        reply.inode
    }

    fn apply(&mut self, op: Op) -> Written {
        match op {
            Op::TakeLease(_) | Op::RenewLease(_) => {
                Written::Lease(pb::LeaseReply { lease: LEASE, ..Default::default() })
            }
            Op::ReserveInodes(op) => {
                let first = InodeId::new(InodeId(op.like).kind().unwrap(), SHARD, self.next_id).0;
                self.next_id += u64::from(op.count);
                Written::Numbers(pb::NumbersReply { first })
            }
            Op::TakeHold(op) => {
                let attributes = Some(pb::Attributes { inode: op.directory, ..Default::default() });
                Written::Hold(pb::HoldReply { attributes, ..Default::default() })
            }
            Op::LinkEden(_) => Written::Error(ShardError::Expired.bare()),
            Op::PutSmall(pb::PutSmall { moves_to: Some(_), .. }) => {
                Written::Error(ShardError::TooLarge.bare())
            }
            op => {
                self.sent.push(op);
                Written::Done(pb::Done {})
            }
        }
    }

    /// Replies to the writes that are due. The request that waits for recalls stays unanswered.
    fn run(&mut self) {
        loop {
            let jobs = self.holds.jobs(self.now);
            if jobs.is_empty() {
                return;
            }
            for Job { id, work } in jobs {
                let Work::Write(write, _) = work else { continue };
                let mut results: Vec<pb::WriteResult> = Vec::new();
                for op in write.ops {
                    let result = match results.last().and_then(jobs::refusal) {
                        Some(error) => Written::Error(error.clone()),
                        None => self.apply(op.op.unwrap()),
                    };
                    results.push(pb::WriteResult { result: Some(result), time: 1 });
                }
                self.holds.done(id, Done::Written(results), self.now);
            }
        }
    }

    fn wait(&mut self, millis: u64) {
        for _ in 0..millis / 50 {
            self.now += Duration::from_millis(50);
            self.run();
        }
    }

    fn read(&mut self, mut op: shard_request::Op) -> Option<shard_reply::Result> {
        match self.holds.read(SHARD, &mut op, self.now) {
            Read::Answered(reply) => Some(*reply),
            Read::Send(..) => None,
        }
    }

    /// Looks up `name` in directory 1. Returns `None` if the lookup is not served from memory.
    fn open(&mut self, name: &'static str) -> Option<pb::WalkReply> {
        let components = vec![name.into()];
        let start = directory(1).0;
        let walk =
            pb::Walk { start, components, want_attributes: true, want_spans: true, ..Default::default() };
        let shard_reply::Result::Walk(reply) = self.read(shard_request::Op::Walk(walk))? else { return None };
        Some(reply)
    }

    fn list(&mut self, after_name: &'static str, limit: u32) -> Option<(Vec<Bytes>, bool)> {
        let after_name = after_name.into();
        let list = pb::List {
            directory: directory(1).0,
            after_name,
            limit,
            want_attributes: true,
            ..Default::default()
        };
        let shard_reply::Result::List(page) = self.read(shard_request::Op::List(list))? else { return None };
        Some((page.entries.into_iter().map(|entry| entry.name).collect(), page.more))
    }

    fn link(&mut self, file: u64, to: InodeId) {
        let link = pb::HardLink {
            file,
            directory: directory(1).0,
            name: "old".into(),
            new_directory: to.0,
            new_name: "new".into(),
            replace: pb::Replace::Refuse.into(),
        };
        self.queue(&Op::HardLink(link), Urgency::Deferred);
    }
}

fn put(directory: InodeId, name: &'static str) -> pb::PutSmall {
    pb::PutSmall { directory: directory.0, name: name.into(), bytes: "text".into(), ..Default::default() }
}

fn unlink(name: &'static str) -> Op {
    Op::Unlink(pb::Unlink { directory: directory(1).0, name: name.into(), ..Default::default() })
}

#[test]
fn files_stay_cached_only_if_write_delegations_cover_files() {
    for covers_files in [true, false] {
        let mut world = World::new(covers_files);
        world.make("f");
        assert_eq!(world.open("f").unwrap().spans[0].inline, "text");
        for _ in 0..5 {
            world.wait(1000);
            assert!(world.open("missing").unwrap().stopped.is_some(), "reads keep the lease");
        }
        assert_eq!(world.open("f").is_some(), covers_files);
        world.wait(3000);
        assert!(world.holds.is_idle());
    }
}

#[test]
fn listing_is_served_in_pages_while_all_names_are_cached() {
    let mut world = World::new(true);
    for name in ["c", "a", "d", "b"] {
        world.make(name);
    }
    world.queue(&unlink("b"), Urgency::Usual);
    assert_eq!(world.list("", 2), Some((vec!["a".into(), "c".into()], true)));
    assert_eq!(world.list("c", 1), Some((vec!["d".into()], false)));
    let _bypass = world.holds.pass(SHARD, &[unlink("c")], world.now);
    assert_eq!(world.list("", 0), None);
}

#[test]
fn a_link_and_an_unlink_become_one_move() {
    for to in [directory(1), directory(2)] {
        let mut world = World::new(true);
        let file = world.make("old");
        world.link(file, to);
        world.queue(&unlink("old"), Urgency::Usual);
        assert!(world.open("old").unwrap().stopped.is_some());
        assert_eq!(world.open("new").unwrap().inode == file, to == directory(1));
        world.wait(100);
        assert!(matches!(world.sent[..], [Op::PutSmall(_), Op::Rename(_) | Op::LocalMove(_)]));
    }
}

#[test]
fn a_link_stays_a_link_if_anything_comes_before_the_unlink() {
    let between: [fn(&mut World); 4] = [
        |world| assert!(world.open("new").is_none()),
        |world| _ = world.make("other"),
        |world| _ = world.holds.sync(),
        |world| world.wait(100),
    ];
    for between in between {
        let mut world = World::new(true);
        let file = world.make("old");
        world.link(file, directory(1));
        between(&mut world);
        assert!(matches!(world.change(&unlink("old"), Urgency::Usual), Change::Unforeseen));
        world.wait(100);
        assert!(matches!(world.sent[1], Op::HardLink(_)));
    }
}

#[test]
fn result_of_unqueued_write_is_cached_unless_another_write_overlapped() {
    let done = [pb::WriteResult { result: Some(Written::Done(pb::Done {})), time: 77 }];
    let stat = shard_request::Op::Stat(pb::Stat { inode: directory(1).0, at: 0 });
    for is_alone in [true, false] {
        let mut world = World::new(true);
        world.make("f");
        let bypass = world.holds.pass(SHARD, &[unlink("f")], world.now);
        if !is_alone {
            let other = world.holds.pass(SHARD, &[Op::PutSmall(put(directory(1), "f"))], world.now);
            world.holds.have_passed(other, true);
        }
        world.holds.have_written(bypass, &done, world.now);
        assert_eq!(world.open("f").map(|reply| reply.stopped.is_some()), is_alone.then_some(true));
        let mtime = match world.read(stat.clone()) {
            Some(shard_reply::Result::Stat(reply)) => reply.attributes.map(|it| it.mtime),
            _ => None,
        };
        assert_eq!(mtime, is_alone.then_some(77));
    }
}

#[test]
fn a_listing_with_a_hard_link_is_left_to_the_shard() {
    let mut world = World::new(true);
    let link = InodeId::new(InodeType::File, SHARD, 5).for_links().0;
    let op = pb::HardLink { new_directory: directory(1).0, new_name: "new".into(), ..Default::default() };
    let bypass = world.holds.pass(SHARD, &[Op::HardLink(op)], world.now);
    let result = Some(Written::HardLink(pb::HardLinkReply { link, ..Default::default() }));
    world.holds.have_written(bypass, &[pb::WriteResult { result, time: 1 }], world.now);
    let list = pb::List { directory: directory(1).0, ..Default::default() };
    assert!(world.read(shard_request::Op::List(list)).is_none());
}

#[test]
fn queue_continues_after_a_stale_reservation() {
    let link = pb::LinkEden {
        file: InodeId::new(InodeType::File, SHARD, 5).0,
        directory: directory(1).0,
        name: "f".into(),
        contents: Some(pb::ReservedContents::default()),
        ..Default::default()
    };
    assert_queue_continues_after(&Op::LinkEden(link));
}

#[test]
fn queue_continues_after_declined_contents() {
    let bytes = vec![7; 100_000].into();
    let moves_to = Some(pb::PlannedLayout::default());
    assert_queue_continues_after(&Op::PutSmall(pb::PutSmall { bytes, moves_to, ..put(directory(1), "f") }));
}

/// Queues a publication of the name `f` that the shard declines.
fn assert_queue_continues_after(publication: &Op) {
    let mut world = World::new(true);
    let Change::Awaited(sequence) = world.change(publication, Urgency::Usual) else {
        panic!("it is not queued");
    };
    assert!(world.open("f").is_none());
    assert!(matches!(world.change(&unlink("f"), Urgency::Usual), Change::Unforeseen));
    world.make("behind");
    world.wait(100);
    assert!(jobs::refusal(&world.holds.outcome(sequence).unwrap()).is_some());
    assert!(matches!(world.sent[..], [Op::PutSmall(_)]));
    assert!(world.open("f").is_none());
    // The directory is still held.
    world.make("later");
}

#[test]
fn own_new_directories_get_write_delegations_however_slowly_each_fills() {
    for are_own in [true, false] {
        let mut world = World::new(true);
        world.wait(3000);
        assert!(world.holds.is_idle());
        for counter in 1..=3 {
            if are_own {
                world.holds.note_own_directory(directory(counter));
            }
            world.change(&Op::PutSmall(put(directory(counter), "f")), Urgency::Usual);
        }
        assert_eq!(world.holds.is_idle(), !are_own);
    }
}

#[test]
fn version_with_shared_ranges_is_cached_unless_changed_concurrently() {
    for is_changed in [false, true] {
        let mut world = World::new(true);
        let old = world.make("f");
        world.wait(100);
        let piece = pb::Piece { size: 4, lender: old, ..Default::default() };
        let own = pb::Piece { lender: 0, ..piece };
        let append = pb::PutSmall {
            expected: old,
            replace: pb::Replace::File.into(),
            pieces: Some(pb::NewPieces { pieces: vec![piece, own], ..Default::default() }),
            attributes: Some(pb::NewAttributes { mtime: Some(1), ..Default::default() }),
            more: Some(pb::MoreAttributes { identity: old, atime: Some(1), ..Default::default() }),
            ..put(directory(1), "f")
        };
        let bypass = world.holds.pass(SHARD, &[Op::PutSmall(append)], world.now);
        let new = InodeId::new(InodeType::File, SHARD, 5).0;
        if is_changed {
            let chmod = Op::SetAttributes(pb::SetAttributes { inode: new, ..Default::default() });
            let other = world.holds.pass(SHARD, &[chmod], world.now);
            world.holds.have_passed(other, true);
        }
        let result = Some(Written::Link(pb::LinkReply { inode: new, replaced: old, created_at: 77 }));
        world.holds.have_written(bypass, &[pb::WriteResult { result, time: 77 }], world.now);
        let known = world.open("f").and_then(|reply| reply.attributes);
        let known = known.map(|it| (it.inode, it.size, it.own_size, it.changed_at));
        assert_eq!(known, (!is_changed).then_some((new, 8, Some(4), 77)));
    }
}
