//! Tests of reading logs and snapshots for backups (CO-16), and of retaining entries for those readers
//! (CO-15).

use std::time::Duration;

use eggs_consensus_core::ProposeError;
use eggs_consensus_core::held_logs::READER_TIME;
use eggs_consensus_core::log_reads::REPLY_BYTES;
use eggs_machine::Row;
use eggs_proto::Message as _;

use super::*;

const OTHER: GroupId = GroupId(4);
const READER: u64 = 77;

fn cursor(group: GroupId, (index, term): (u64, u64)) -> pb::LogCursor {
    pb::LogCursor { group: group.0.into(), index, term }
}

fn request(groups: Vec<pb::LogCursor>, reader: u64) -> pb::ReadLog {
    pb::ReadLog { groups, reader, ..Default::default() }
}

/// Returns the commands of the entries in `part`. Raft's own entries have empty commands.
fn commands(part: &pb::LogPart) -> Vec<Bytes> {
    part.entries.iter().map(|entry| pb::LogEntry::decode(entry.clone()).unwrap().command).collect()
}

/// Returns a network with a single store, which has written "a=1" at index 3.
fn single_store() -> Net {
    let mut net = Net::new(&[1], &[GROUP, OTHER], false);
    net.elect();
    net.write(1, 1, "a=1");
    net
}

impl Net {
    fn ask_log(&mut self, id: u64, op: pb::ReadLog) -> Result<ReadTicket, ProposeError> {
        let now = self.clock(id);
        let first = op.groups.first().map_or(GROUP, |cursor| GroupId(cursor.group as u16));
        self.host(id).read_log(first, op, now)
    }

    fn read_log(&mut self, id: u64, op: pb::ReadLog) -> pb::ReadLogReply {
        let ticket = self.ask_log(id, op).unwrap();
        self.settle();
        self.log_replies.remove(&(id, ticket)).unwrap().unwrap()
    }

    fn part(&mut self, id: u64, after: (u64, u64), reader: u64) -> pb::LogPart {
        self.read_log(id, request(vec![cursor(GROUP, after)], reader)).parts.remove(0)
    }

    /// Reads one part of a snapshot from store 1.
    fn rows(&mut self, index_min: u64, position: Bytes) -> Option<pb::SnapshotPart> {
        let snapshot = Some(pb::SnapshotCursor { group: GROUP.0.into(), index_min, position });
        self.read_log(1, pb::ReadLog { snapshot, reader: READER, ..Default::default() }).snapshot
    }

    /// Returns the cursor of a reader that has read the whole log.
    fn end(&self, id: u64) -> (u64, u64) {
        let status = self.hosts[&id].status(GROUP).unwrap();
        (status.applied_index, status.term)
    }

    fn snapshot(&mut self) {
        self.host(1).request_snapshot(GROUP);
        self.settle();
    }

    /// Returns the index of the first entry in the log of store 1.
    fn first_stored(&self) -> Option<u64> {
        self.hosts[&1].log().ends(GROUP).map(|(first, ..)| first)
    }

    fn make_leader(&mut self, group: GroupId, id: u64) {
        let leader = self.leader_of(group).unwrap();
        if leader != id {
            self.host(leader).transfer_leader(group, StoreId(id)).unwrap();
            self.ticks(20);
        }
        assert_eq!(self.leader_of(group), Some(id));
    }
}

#[test]
fn log_read_requires_a_cursor_that_matches_the_log() {
    let mut net = single_store();
    let (_, term) = net.end(1);
    let whole = net.part(1, (0, 0), 0);
    assert_eq!((commands(&whole), whole.term), (vec!["".into(), "".into(), "a=1".into()], term));
    let end = whole.end.unwrap();
    assert_eq!(end.hash[..], net.hosts[&1].status(GROUP).unwrap().state_hash.to_bytes());
    assert!(end.clock > 0 && !end.has_pending);
    let count = |net: &mut Net, after| {
        let part = net.part(1, after, 0);
        assert_eq!(part.end.is_none(), part.is_gap);
        (!part.is_gap).then_some(part.entries.len())
    };
    for (after, entries) in [
        ((1, 1), Some(2)),
        ((2, term), Some(1)),
        ((3, term), Some(0)),
        ((0, 1), None),
        ((2, term + 1), None),
        ((3, term - 1), None),
        ((4, term), None),
        ((u64::MAX, term), None),
    ] {
        assert_eq!(count(&mut net, after), entries, "{after:?}");
    }
    net.snapshot();
    net.write(1, 2, "a=2");
    for (after, entries) in [((0, 0), None), ((2, term), None), ((3, term + 1), None), ((3, term), Some(1))] {
        assert_eq!(count(&mut net, after), entries, "{after:?} with a snapshot");
    }
}

#[test]
fn unapplied_entry_is_pending_and_corrupt_entry_stops_host() {
    let mut net = single_store();
    let (end, now) = (net.end(1), net.clock(1));
    net.propose(1, 2, "a=2");
    net.ask_log(1, request(vec![cursor(GROUP, end)], 0)).unwrap();
    let part = net.host(1).answer_log_read(now).unwrap().unwrap().reply.unwrap().parts.remove(0);
    assert!(part.entries.is_empty() && part.end.unwrap().has_pending);

    net.settle();
    assert!(net.hosts[&1].log().flip(GROUP, 0, 0));
    net.ask_log(1, request(vec![cursor(GROUP, end)], 0)).unwrap();
    assert_eq!(net.host(1).answer_log_read(now).unwrap_err().group, GROUP);
}

#[test]
fn log_read_needs_confirmed_leader_and_resumes_after_failover() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP, OTHER], false);
    net.ticks(30);
    net.make_leader(GROUP, 1);
    net.make_leader(OTHER, 1);
    net.write(1, 1, "a=1");
    let unknown = pb::LogCursor { group: (1 << 16) | u32::from(OTHER.0), ..Default::default() };
    let both = request(vec![cursor(GROUP, (0, 0)), unknown, cursor(OTHER, (0, 0))], READER);
    let groups = |reply: pb::ReadLogReply| reply.parts.iter().map(|part| part.group).collect::<Vec<_>>();
    assert_eq!(groups(net.read_log(1, both.clone())), [3, 4]);
    net.make_leader(OTHER, 2);
    assert_eq!(groups(net.read_log(1, both.clone())), [3]);
    assert_eq!(net.ask_log(2, both.clone()), Err(ProposeError::NotLeader));

    let end = net.end(1);
    net.cut.extend([(1, 2), (1, 3), (2, 1), (3, 1)]);
    net.propose(1, 2, "a=lost");
    let ticket = net.ask_log(1, both).unwrap();
    net.settle();
    assert!(net.log_replies.is_empty());
    net.ticks(60);
    assert_eq!(net.log_replies.remove(&(1, ticket)), Some(None));

    let leader = net.elect();
    net.write(leader, 2, "a=2");
    let part = net.part(leader, end, READER);
    let written: Vec<Bytes> = commands(&part).into_iter().filter(|command| !command.is_empty()).collect();
    assert_eq!((written, part.term), (vec!["a=2".into()], net.end(leader).1));
}

#[test]
fn reply_is_bounded_and_includes_unchanged_groups() {
    let mut net = single_store();
    let (end, term) = net.end(1);
    for (sequence, bytes) in [(2, REPLY_BYTES + 1), (3, 1)] {
        net.write(1, sequence, &format!("k{sequence}={}", "x".repeat(bytes)));
    }
    let behind = cursor(GROUP, (end, term));
    let idle = cursor(OTHER, (2, term));
    let mut shape = |groups| {
        let parts = net.read_log(1, request(groups, 0)).parts;
        parts.iter().map(|part| (part.group, part.entries.len(), part.end.is_some())).collect::<Vec<_>>()
    };
    assert_eq!(shape(vec![behind, idle]), [(3, 1, false), (4, 0, true)]);
    assert_eq!(shape(vec![behind, cursor(OTHER, (0, 0))]), [(3, 1, false)]);
    assert_eq!(shape(vec![idle, behind]), [(4, 0, true)]);
}

#[test]
fn oversized_entry_is_delivered_in_a_multipart_snapshot() {
    let mut net = single_store();
    let before = net.end(1);
    net.part(1, before, READER);
    net.write(1, 2, &format!("k={}", "x".repeat(9 << 20)));
    assert_eq!(net.first_stored(), Some(before.0), "the entry is held");
    assert!(net.part(1, before, READER).is_gap);
    for sequence in 3..200 {
        net.write(1, sequence, &format!("k{sequence}=v"));
    }
    let end = net.end(1);
    let taken = net.hosts[&1].truncations();
    assert_eq!(net.rows(end.0 + 1, Bytes::new()), None);
    assert_eq!(net.hosts[&1].truncations(), taken, "no snapshot can have that entry");
    assert_eq!(net.rows(end.0, Bytes::new()), None);

    let mut read = Vec::<Row>::new();
    let mut positions = vec![Bytes::new()];
    let mut is_cut = false;
    while positions.len() == 1 || !positions[positions.len() - 1].is_empty() {
        let part = net.rows(end.0, positions[positions.len() - 1].clone()).unwrap();
        assert_eq!(((part.index, part.term), part.is_first), (end, positions.len() == 1));
        assert!(part.rows.iter().map(|row| row.value.len()).sum::<usize>() <= REPLY_BYTES);
        for pb::StoredRow { key, value } in part.rows {
            let begun = if std::mem::take(&mut is_cut) { read.pop().unwrap().1 } else { Bytes::new() };
            read.push((key, [&begun[..], &value[..]].concat().into()));
        }
        is_cut = part.is_cut;
        positions.push(part.next);
    }
    assert!(read == rows(net.hosts[&1].local_view(GROUP).unwrap()));
    assert_eq!(net.hosts[&1].truncations(), taken + 1);

    let mut changed = positions[1].to_vec();
    changed[0] ^= 1;
    assert!(net.rows(1, changed.into()).unwrap().is_first);
    net.write(1, 200, "z=1");
    net.snapshot();
    assert!(net.rows(1, positions[1].clone()).unwrap().is_first);
    assert_eq!(commands(&net.part(1, end, READER)), ["z=1"], "the entries after its snapshot were held");
}

#[test]
fn entries_are_retained_until_their_reader_advances() {
    let mut net = single_store();
    let (_, term) = net.end(1);
    net.part(1, (0, 0), READER);
    for sequence in 2..6 {
        net.write(1, sequence, "a=2");
        net.snapshot();
    }
    assert_eq!(net.hosts[&1].status(GROUP).unwrap().log_bytes, 0, "what is held calls for no snapshot");
    assert_eq!(net.part(1, (0, 0), READER).entries.len(), 7);
    net.part(1, (4, term), READER + 1);
    net.part(1, (6, term), READER);
    assert_eq!(net.first_stored(), Some(4));
    assert!(net.part(1, (3, term), 0).is_gap && net.part(1, (4, term + 1), 0).is_gap);
    assert_eq!(net.part(1, (4, term), 0).entries.len(), 3);
    net.part(1, (7, term), READER + 1);
    assert_eq!(net.first_stored(), Some(6));
    net.part(1, (7, term), READER);
    assert_eq!((net.first_stored(), net.hosts[&1].held_bytes(), net.hosts[&1].held_until()), (None, 0, None));
}

#[test]
fn retained_entries_are_dropped_with_reader_or_on_low_space() {
    type End = fn(&mut Net);
    let ends: [(&str, End); 5] = [
        ("its time is over", |net| {
            let until = net.hosts[&1].held_until().unwrap();
            assert_eq!(until, net.clock(1).monotonic + READER_TIME);
            net.host(1).hold_at_most(u64::MAX, until - Duration::from_nanos(1));
            assert!(net.first_stored().is_some());
            net.host(1).hold_at_most(u64::MAX, until);
        }),
        ("a tight disk", |net| net.host(1).hold_at_most(0, Duration::ZERO)),
        ("too much", |net| {
            net.host(1).hold_at_most(10_000, Duration::ZERO);
            assert!(net.first_stored().is_some());
            net.write(1, 3, &format!("b={}", "x".repeat(20_000)));
            net.snapshot();
        }),
        ("too many readers", |net| {
            net.now += 1;
            let end = net.end(1);
            (1..=16).for_each(|reader| drop(net.part(1, end, reader)));
        }),
        ("a start", |net| {
            net.crash(1);
            net.start(1);
            net.elect();
            assert_eq!(net.hosts[&1].view(GROUP).unwrap().get(b"a").unwrap().unwrap(), "=2");
        }),
    ];
    for (case, end) in ends {
        let mut net = single_store();
        let before = net.end(1);
        net.part(1, before, READER);
        net.write(1, 2, "a=2");
        net.snapshot();
        assert_eq!(net.first_stored(), Some(before.0), "{case}");
        end(&mut net);
        let covered = net.hosts[&1].status(GROUP).unwrap().snapshot_index;
        assert!(net.first_stored().is_none_or(|first| first > covered), "{case}");
        assert!(net.part(1, before, READER).is_gap, "{case}");
    }
}
