//! Tests that fsck reports every kind of damage under the number of its invariant.

use eggs_machine::Tx;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{
    BlockServiceId, InodeId, InodeType, Message, ShardId, SpecialFile, Time, TransactionId, pb,
};
use eggs_shard_core::schema::{self, Step};

use crate::support::*;

struct DamageFixture {
    shard: Shard,
    directory: InodeId,
    removed: InodeId,
    file: InodeId,
    blocks: InodeId,
    eden: InodeId,
}

/// Builds a healthy shard with one of everything.
fn healthy() -> DamageFixture {
    let mut shard = Shard::default();
    let directory = shard.mkdir(1, ROOT, "d");
    let removed = shard.mkdir(2, ROOT, "gone");
    shard.ok(Op::LockDirectory(pb::LockDirectory {
        transaction: 3,
        directory: removed,
        owner: ROOT,
        removed: false,
    }));
    shard.ok(Op::UnlinkEdge(pb::UnlinkEdge {
        transaction: 3,
        directory: ROOT,
        name: "gone".into(),
        target: removed,
        owned: true,
        died_at: 0,
        ..Default::default()
    }));
    shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction: 3, directory: removed }));
    let file = shard.put(directory, "f", b"old");
    shard.put(directory, "f", b"new");
    let written = eden(shard.ok(start(directory, Some(blocks_span(0, 1000, 1, 4, 2)))));
    let certify = pb::CertifySpan { offset: 0, proofs: Shard::proofs(&written.blocks) };
    shard.ok(Op::LinkEden(pb::LinkEden {
        file: written.file,
        cookie: written.cookie,
        certify: Some(certify),
        directory,
        name: "b".into(),
        size: 1000,
        crc: 1,
        ..Default::default()
    }));
    let eden = eden(shard.ok(start(directory, Some(blocks_span(0, 1000, 1, 4, 2)))));
    shard.verify();
    DamageFixture {
        shard,
        directory: InodeId(directory),
        removed: InodeId(removed),
        file: InodeId(file),
        blocks: InodeId(written.file),
        eden: InodeId(eden.file),
    }
}

impl DamageFixture {
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        let mut tx = Tx::new(&self.shard.table, self.shard.hash);
        tx.put(key, value).unwrap();
        let (batch, _) = tx.finish();
        self.shard.table.apply(batch);
    }

    fn delete(&mut self, key: Vec<u8>) {
        let mut tx = Tx::new(&self.shard.table, self.shard.hash);
        tx.delete(key).unwrap();
        let (batch, _) = tx.finish();
        self.shard.table.apply(batch);
    }

    fn change<R: Message>(&mut self, key: Vec<u8>, change: impl FnOnce(&mut R)) {
        let mut row: R = schema::get(&self.shard.table, &key).unwrap().expect("a row to damage");
        change(&mut row);
        self.put(key, row.encode_to_vec());
    }

    fn first(&self, tag: u8) -> Vec<u8> {
        self.shard.table.iter().find(|(key, _)| key[0] == tag).unwrap().0.to_vec()
    }
}

/// Damages a healthy shard, and checks that fsck reports `invariant`.
fn expect(invariant: &str, damage: impl FnOnce(&mut DamageFixture)) {
    let mut fixture = healthy();
    damage(&mut fixture);
    let findings = fixture.shard.findings();
    let named = findings.iter().any(|finding| finding.starts_with(&format!("{invariant}: ")));
    assert!(named, "{invariant} is not among {findings:#?}");
}

#[test]
fn sh_1_reports_undecodable_rows() {
    expect("SH-1", |fixture| fixture.put(b"Q".to_vec(), vec![]));
    expect("SH-1", |fixture| fixture.put(b"D123".to_vec(), vec![]));
    for tag in *b"DLXFSEBTM" {
        expect("SH-1", |fixture| {
            let key = fixture.first(tag);
            fixture.put(key, vec![0xff; 5]);
        });
    }
    expect("SH-1", |fixture| {
        let row = pb::EdgeRow { target: fixture.file.0, ..Default::default() };
        fixture.put(schema::living_key(fixture.directory, b"a/b"), row.encode_to_vec());
    });
    expect("SH-1", |fixture| {
        fixture.put(schema::transaction_key(TransactionId(1), Step::SetOwner), vec![]);
    });
    expect("SH-1", |fixture| fixture.put(schema::directory_key(fixture.file), vec![]));
}

#[test]
fn sh_2_reports_entries_without_a_directory() {
    expect("SH-2", |fixture| fixture.delete(schema::directory_key(fixture.directory)));
    expect("SH-2", |fixture| {
        fixture.delete(schema::living_key(fixture.directory, b"f"));
        fixture.delete(schema::living_key(fixture.directory, b"b"));
        fixture.delete(schema::directory_key(fixture.directory));
    });
}

#[test]
fn sh_3_reports_entries_without_a_target() {
    expect("SH-3", |fixture| fixture.delete(schema::file_key(fixture.file)));
    expect("SH-3", |fixture| fixture.delete(schema::file_key(fixture.blocks)));
    expect("SH-3", |fixture| {
        let row = pb::EdgeRow { target: fixture.eden.0, created_at: 1, transaction: 0, ..Default::default() };
        fixture.put(schema::living_key(fixture.directory, b"e"), row.encode_to_vec());
    });
    expect("SH-3", |fixture| {
        fixture.put(schema::living_key(fixture.directory, b"e"), pb::EdgeRow::default().encode_to_vec());
    });
}

#[test]
fn sh_4_reports_bad_removed_directories_and_owners() {
    expect("SH-4", |fixture| {
        let row = pb::EdgeRow { target: fixture.file.0, created_at: 1, transaction: 0, ..Default::default() };
        fixture.put(schema::living_key(fixture.removed, b"e"), row.encode_to_vec());
    });
    let owner = |id: InodeId| move |row: &mut pb::DirectoryRow| row.owner = id.0;
    expect("SH-4", |fixture| fixture.change(schema::directory_key(InodeId::ROOT), owner(InodeId::NULL)));
    expect("SH-4", |fixture| {
        fixture.change(schema::directory_key(fixture.directory), owner(fixture.directory));
    });
    expect("SH-4", |fixture| fixture.change(schema::directory_key(fixture.directory), owner(fixture.file)));
}

#[test]
fn sh_5_reports_empty_and_overlapping_intervals() {
    let died = |fixture: &DamageFixture| {
        let list = pb::List { directory: fixture.directory.0, dead: true, ..Default::default() };
        fixture.shard.list(list)[0].died_at
    };
    expect("SH-5", |fixture| {
        let died_at = died(fixture);
        let key = schema::dead_key(fixture.directory, b"f", Time(died_at));
        fixture.change(key, |row: &mut pb::DeadEdgeRow| row.created_at = died_at);
    });
    expect("SH-5", |fixture| {
        let died_at = died(fixture);
        let key = schema::living_key(fixture.directory, b"f");
        fixture.change(key, |row: &mut pb::EdgeRow| row.created_at = died_at - 1);
    });
    expect("SH-5", |fixture| {
        let died_at = died(fixture);
        let row = pb::DeadEdgeRow {
            target: fixture.file.0,
            created_at: died_at - 1,
            owned: true,
            transaction: 0,
            ..Default::default()
        };
        fixture.put(schema::dead_key(fixture.directory, b"f", Time(died_at + 1)), row.encode_to_vec());
    });
}

#[test]
fn sh_6_reports_inconsistent_published_or_pending_state() {
    expect("SH-6", |fixture| {
        fixture.put(schema::file_key(fixture.eden), pb::FileRow::default().encode_to_vec());
    });
    expect("SH-6", |fixture| {
        fixture.delete(schema::file_key(fixture.file));
    });
    expect("SH-6", |fixture| {
        fixture.change(schema::eden_key(fixture.eden), |row: &mut pb::EdenRow| row.cookie = 0);
    });
}

#[test]
fn sh_7_reports_inconsistent_contents() {
    let spans = |change: fn(&mut pb::Span)| {
        move |fixture: &mut DamageFixture| fixture.change(schema::span_key(fixture.blocks, 999), change)
    };
    expect("SH-7", spans(|span| span.size -= 1));
    expect("SH-7", spans(|span| span.offset += 1));
    expect("SH-7", spans(|span| span.crc += 1));
    expect("SH-7", spans(|span| span.storage_class = 1));
    expect("SH-7", spans(|span| span.blocks.as_mut().unwrap().data = 0));
    expect("SH-7", spans(|span| drop(span.blocks.as_mut().unwrap().blocks.pop())));
    expect("SH-7", spans(|span| span.blocks.as_mut().unwrap().blocks[2].cell_crcs.clear()));
    expect("SH-7", |fixture| {
        fixture.change(schema::span_key(fixture.file, 2), |span: &mut pb::Span| span.inline = "bad".into());
    });
    expect("SH-7", |fixture| fixture.delete(schema::span_key(fixture.file, 2)));
    expect("SH-7", |fixture| {
        fixture.change(schema::file_key(fixture.file), |row: &mut pb::FileRow| row.size = 4);
    });
    expect("SH-7", |fixture| {
        fixture.change(schema::file_key(fixture.file), |row: &mut pb::FileRow| row.crc = 4);
    });
    expect("SH-7", |fixture| {
        let pipe = fixture.file.of_special_file(SpecialFile::Fifo);
        let crc = crc(b"1");
        fixture
            .put(schema::file_key(pipe), pb::FileRow { size: 1, crc, ..Default::default() }.encode_to_vec());
        let size = 1;
        let storage_class = 1;
        let inline = "1".into();
        let span = pb::Span { offset: 0, size, crc, storage_class, inline, blocks: None };
        fixture.put(schema::span_key(pipe, 0), span.encode_to_vec());
    });
    expect("SH-7", |fixture| {
        let pending = |row: &mut pb::EdenRow| row.pending.as_mut().unwrap().offset = 7;
        fixture.change(schema::eden_key(fixture.eden), pending);
    });
}

#[test]
fn sh_8_reports_wrong_block_counts() {
    expect("SH-8", |fixture| fixture.delete(fixture.first(b'B')));
    expect("SH-8", |fixture| {
        fixture.change(fixture.first(b'B'), |row: &mut pb::BlockCountRow| row.blocks += 1);
    });
    expect("SH-8", |fixture| {
        let row = pb::BlockCountRow { blocks: 1 };
        fixture.put(schema::blocks_key(BlockServiceId(1), fixture.file), row.encode_to_vec());
    });
}

#[test]
fn sh_20_reports_orphaned_and_excess_attribute_rows() {
    let row = || pb::PastAttributesRow::default().encode_to_vec();
    expect("SH-20", |fixture| fixture.put(schema::archived_xattrs_key(fixture.file, Time(1)), row()));
    expect("SH-20", |fixture| fixture.put(schema::archive_visit_key(Time(1), fixture.file, Time(1)), row()));
    expect("SH-20", |fixture| {
        let gone = InodeId(fixture.file.0 + 0x1000);
        fixture.put(schema::past_attributes_key(gone, Time(1)), row());
    });
    expect("SH-20", |fixture| {
        for until in 0..=16 {
            fixture.put(schema::past_attributes_key(fixture.file, Time(until)), row());
        }
    });
    expect("SH-9", |fixture| fixture.put(schema::past_attributes_key(fixture.file, Time::MAX), row()));
}

#[test]
fn sh_9_reports_bad_counters_and_future_timestamps() {
    let meta = |change: fn(&mut pb::ShardMetaRow)| {
        move |fixture: &mut DamageFixture| fixture.change(schema::META_KEY.to_vec(), change)
    };
    expect("SH-9", meta(|row| row.next_directory = 1));
    expect("SH-9", meta(|row| row.next_file = 1));
    expect("SH-9", meta(|row| row.next_block = 1));
    expect("SH-9", meta(|row| row.next_symlink = 0));
    expect("SH-9", |fixture| fixture.delete(schema::META_KEY.to_vec()));
    expect("SH-9", |fixture| {
        let late = |row: &mut pb::EdgeRow| row.created_at = u64::MAX;
        fixture.change(schema::living_key(fixture.directory, b"f"), late);
    });
    expect("SH-9", |fixture| {
        let id = InodeId::new(InodeType::Directory, ShardId(2), 1);
        let row = pb::DirectoryRow { owner: ROOT, ..Default::default() };
        fixture.put(schema::directory_key(id), row.encode_to_vec());
    });
}

#[test]
fn sh_10_reports_locks_of_unknown_transactions() {
    expect("SH-10", |fixture| {
        let lock = |row: &mut pb::EdgeRow| row.transaction = 99;
        fixture.change(schema::living_key(fixture.directory, b"f"), lock);
    });
}
