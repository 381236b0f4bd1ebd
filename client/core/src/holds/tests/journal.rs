//! Tests of the journal and of the policy `durable`. The simulation covers recovery against real shards.

use eggs_proto::limits::SESSION_TTL;
use eggs_proto::pb::journal_record::Body;

use super::*;

#[derive(Default)]
struct JournalFile {
    bytes: Vec<u8>,
    encoder: JournalEncoder,
}

impl JournalFile {
    fn update(&mut self, holds: &mut Holds) {
        let records = match holds.take_journal_task() {
            None => return,
            Some(JournalTask::Append(records)) => records,
            Some(JournalTask::Replace(records)) => {
                *self = JournalFile::default();
                let owner = pb::JournalOwner { version: JOURNAL_VERSION, ..Default::default() };
                self.encoder.encode(&owner, &mut self.bytes);
                records
            }
            Some(JournalTask::Remove) => {
                self.bytes.clear();
                Vec::new()
            }
        };
        records.iter().for_each(|record| self.encoder.encode(record, &mut self.bytes));
        holds.journal_task_done(true);
    }

    fn contents(&self) -> JournalContents {
        JournalContents::read(&self.bytes[..])
    }
}

/// Returns a client whose journal has the queued files `a`, `b` and `c`.
fn with_three_files() -> (World, JournalFile) {
    let mut world = World::new(true);
    world.holds.start_journal(5);
    let mut file = JournalFile::default();
    for name in ["a", "b", "c"] {
        world.make(name);
        let position = world.holds.journal_end();
        assert_eq!(world.holds.journal_status(position), JournalStatus::Pending);
        file.update(&mut world.holds);
        assert_eq!(world.holds.journal_status(position), JournalStatus::Written);
    }
    (world, file)
}

#[test]
fn file_layout_is_stable() {
    let owner = pb::JournalOwner {
        version: JOURNAL_VERSION,
        cluster: "c".into(),
        user: "u".into(),
        mountpoint: "/m".into(),
        path: "/".into(),
    };
    let write = pb::JournalWrite { session: 1, sequence: 2, token: 3, lease: 4, changes: vec![5] };
    let change = pb::JournalChange {
        number: 5,
        op: Some(pb::WriteOp::default()),
        inode: 6,
        time: 7,
        unchanged: Some(pb::Unchanged::default()),
        placeholder: 8,
        policies: Some(pb::Policies::default()),
    };
    let outcome =
        pb::JournalOutcome { number: 5, predicted: 6, real: 9, stopped: Some(pb::Error::default()) };
    let mut file = JournalFile::default();
    file.encoder.encode(&owner, &mut file.bytes);
    for body in [Body::Write(write), Body::Change(change), Body::Outcome(outcome)] {
        file.encoder.encode(&pb::JournalRecord { shard: 3, body: Some(body) }, &mut file.bytes);
    }
    let frames = [
        "0f0000009a96b99608011201631a017522022f6d2a012f",
        "240000009ef4a8dd0803122009010000000000000010021903000000000000002104000000000000002a0105",
        "27000000dc0982d108031a23080512001906000000000000002107000000000000002a003108000000000000003a00",
        "1a00000055bdb7b10803221608051106000000000000001909000000000000002200",
    ];
    let hex: Vec<String> = file.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex.concat(), frames.concat());
}

#[test]
fn any_damage_is_reported_and_leaves_a_prefix() {
    let (_, file) = with_three_files();
    assert_eq!(file.contents().unfinished(), 3);
    assert_eq!(file.contents().damage, None);
    for at in 0..file.bytes.len() {
        let cut = JournalContents::read(&file.bytes[..at]);
        assert!(cut.unfinished() < 3);
        let mut bytes = file.bytes.clone();
        bytes[at] ^= 0x10;
        let flipped = JournalContents::read(&bytes[..]);
        assert!(flipped.damage.is_some(), "byte {at}");
        assert_eq!(flipped.unfinished(), cut.unfinished(), "byte {at}");
    }
    let zeros = JournalContents::read(&[0; 64][..]);
    assert!(zeros.owner.is_none() && zeros.damage.is_some());
}

#[test]
fn changes_wait_for_the_cluster_until_a_failed_journal_is_written_again() {
    let (mut world, mut file) = with_three_files();
    world.make("d");
    assert!(matches!(world.holds.take_journal_task(), Some(JournalTask::Append(_))));
    world.holds.journal_task_done(false);
    assert_eq!(world.holds.journal_status(world.holds.journal_end()), JournalStatus::Failed);
    let change = world.change(&Op::PutSmall(put(directory(1), "e")), Urgency::Usual);
    assert!(matches!(change, Change::Awaited(_)));
    file.update(&mut world.holds);
    assert_eq!(file.contents().unfinished(), 5);
    world.make("f");
}

#[test]
fn file_is_compacted_without_losing_changes_and_is_removed_when_idle() {
    let (mut world, mut file) = with_three_files();
    let bytes = Bytes::from(vec![7; 4000]);
    for n in 0.. {
        let name = n.to_string().into();
        let put = pb::PutSmall { name, bytes: bytes.clone(), ..put(directory(1), "") };
        world.queue(&Op::PutSmall(put), Urgency::Usual);
        let size = file.bytes.len();
        assert!(size < 33 << 20);
        file.update(&mut world.holds);
        if file.bytes.len() < size {
            break;
        }
        if n % 50 == 0 {
            world.wait(50);
        }
    }
    world.make("last");
    file.update(&mut world.holds);
    assert_eq!(file.contents().unfinished(), world.holds.unsent().len());
    world.wait(5000);
    file.update(&mut world.holds);
    assert!(file.bytes.is_empty());
}

#[test]
fn old_or_doubtful_journal_only_preserves_contents() {
    for (age, doubt) in [(SESSION_TTL, None), (Duration::ZERO, Some("a copy"))] {
        let (mut world, file) = with_three_files();
        world.holds = Holds::new("next".to_owned(), 8, true);
        world.holds.start_journal(6);
        world.now += age;
        let now = Now { steady: world.now, time: Time(world.now.as_nanos() as u64) };
        world.holds.recover(file.contents(), doubt, now);
        world.sent.clear();
        world.run();
        let created =
            world.sent.iter().filter_map(|op| if let Op::PutSmall(op) = op { Some(op) } else { None });
        assert_eq!(created.map(|op| op.name.ends_with(b".unfinished")).collect::<Vec<_>>(), [true; 3]);
        assert_eq!(world.holds.take_journal_notices().len(), 4);
        assert_eq!(world.holds.take_failures(), []);
        assert!(world.holds.is_idle());
    }
}

#[test]
fn policy_defers_only_changes_within_its_directories() {
    let mut world = World::new(true);
    world.holds.shared.defers = false;
    world.holds.set_defers_in(directory(1), true, world.now);
    let chmod =
        |inode| Op::SetAttributes(pb::SetAttributes { inode, mode: Some(0o600), ..Default::default() });
    let inode = world.make("a");
    world.queue(&chmod(inode), Urgency::Usual);
    let move_out = Op::LocalMove(pb::LocalMove {
        old_directory: directory(1).0,
        old_name: "a".into(),
        target: inode,
        new_directory: directory(2).0,
        new_name: "a".into(),
        ..Default::default()
    });
    for op in [move_out, chmod(inode), Op::PutSmall(put(directory(2), "b"))] {
        assert!(matches!(world.change(&op, Urgency::Usual), Change::Awaited(_)), "{op:?}");
    }
    world.holds.set_defers_in(directory(1), false, world.now);
    let change = world.change(&Op::PutSmall(put(directory(1), "c")), Urgency::Usual);
    assert!(matches!(change, Change::Awaited(_)));
}
