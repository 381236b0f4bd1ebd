//! Tests for pieces and loans (LN-1 to LN-3). This file has the request helpers that the tests use.

mod areas;
mod fsck;
mod levels;
mod lifetime;
mod pieces;
mod races;

use eggs_machine::Tx;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, InodeType, ShardError, ShardId, pb};
use eggs_shard_core::schema;

use crate::garbage::erase;
use crate::support::*;

/// Returns the id of a file on another shard.
fn far(counter: u64) -> u64 {
    InodeId::new(InodeType::File, ShardId(2), counter).0
}

/// Builds a piece for `bytes`, which are at `source_offset` in `lender`, or in the file's own spans if
/// `lender` is 0.
fn piece(lender: u64, source_offset: u64, bytes: &[u8]) -> pb::Piece {
    pb::Piece { size: bytes.len() as u64, crc: crc(bytes), lender, source_offset, ..Default::default() }
}

fn zeros(size: usize) -> pb::Piece {
    pb::Piece { zeros: true, ..piece(0, 0, &vec![0; size]) }
}

fn new_pieces(pieces: &[pb::Piece], receipts: &[pb::Receipt]) -> Option<pb::NewPieces> {
    let new = pb::NewPieces {
        pieces: pieces.to_vec(),
        receipts: receipts.to_vec(),
        keeps: 9,
        restripe: true,
        hole_bytes: 0,
    };
    (!pieces.is_empty()).then_some(new)
}

fn small(name: &str, own: &[u8], pieces: &[pb::Piece]) -> pb::PutSmall {
    let Op::PutSmall(put) = put_small(ROOT, name, own, pb::Replace::File) else { unreachable!() };
    pb::PutSmall { pieces: new_pieces(pieces, &[]), ..put }
}

fn extend(eden: &pb::EdenReply, lenders: &[u64], pieces: Option<pb::NewPieces>) -> Op {
    let file = eden.file;
    let cookie = eden.cookie;
    let lenders = lenders.to_vec();
    Op::ExtendEden(pb::ExtendEden { file, cookie, lenders, pieces, ..Default::default() })
}

fn abandon(eden: &pb::EdenReply) -> Op {
    Op::AbandonEden(pb::AbandonEden { file: eden.file, cookie: eden.cookie })
}

fn swap(file: u64, eden: &pb::EdenReply) -> Op {
    Op::SwapContents(pb::SwapContents { file, eden: eden.file, cookie: eden.cookie, certify: None })
}

fn lend(lender: u64, borrower: u64) -> Op {
    Op::Lend(pb::Lend { loans: vec![pb::Loan { lender, borrower }] })
}

fn give_back(lender: u64, borrower: u64) -> Op {
    Op::ReturnLoans(pb::ReturnLoans { loans: vec![pb::Loan { lender, borrower }] })
}

fn forget(loan: pb::GarbageLoan) -> Op {
    Op::ForgetGarbage(pb::ForgetGarbage { blocks: Vec::new(), loans: vec![loan] })
}

/// Sends a read, and expects its reply.
macro_rules! ask {
    ($shard:expr, $op:ident { $($fields:tt)* }) => {
        match $shard.read(Read::$op(pb::$op { $($fields)* })) {
            Reply::$op(reply) => reply,
            other => panic!("{other:?}"),
        }
    };
}
use ask;

impl Shard {
    fn compose(&mut self, name: &str, own: &[u8], pieces: &[pb::Piece]) -> u64 {
        link(self.ok(Op::PutSmall(small(name, own, pieces)))).inode
    }

    /// Publishes a file that borrows the byte "x" from `lender`, which is on another shard.
    fn borrow_far(&mut self, name: &str, lender: u64) -> u64 {
        let file = eden(self.ok(start(ROOT, None)));
        self.ok(extend(&file, &[lender], None));
        let receipt = pb::Receipt { lender, borrower: file.file, size: 1, areas: Vec::new() };
        self.ok(extend(&file, &[], new_pieces(&[piece(lender, 0, b"x")], &[receipt])));
        link(self.ok(publish(&file, None, name, 1, crc(b"x")))).inode
    }

    fn make_plain(&mut self, file: u64, contents: &[u8]) {
        let plain = eden(self.ok(start(file, Some(inline_span(0, contents)))));
        self.ok(swap(file, &plain));
    }

    /// Unlinks a name, and purges all dead entries of its directory.
    fn destroy(&mut self, directory: u64, name: &str) {
        self.ok(unlink(directory, name));
        for pb::Entry { name, died_at, target, .. } in
            self.list(pb::List { directory, dead: true, ..Default::default() })
        {
            let purge = pb::Purge { directory, name, died_at, target, ..Default::default() };
            assert_eq!(self.ok(Op::Purge(purge)), Answer::Done(pb::Done {}), "0.2.0 knows no other answer");
        }
    }

    fn garbage_loans(&self) -> Vec<pb::GarbageLoan> {
        ask!(self, ListGarbage { with_loans: true, ..Default::default() }).loans
    }

    fn erase_garbage(&mut self) {
        let blocks = erase(&self.garbage());
        if !blocks.is_empty() {
            self.ok(Op::ForgetGarbage(pb::ForgetGarbage { blocks, loans: Vec::new() }));
        }
    }

    fn loan_state(&self, lender: u64, borrower: u64) -> pb::LoanState {
        ask!(self, GetLoanStates { loans: vec![pb::Loan { lender, borrower }] }).states().next().unwrap()
    }

    fn check_all(&self) -> pb::CheckReply {
        ask!(self, Check { ..Default::default() })
    }

    fn rows_of(&self, tags: &[u8]) -> usize {
        self.table.iter().filter(|(key, _)| tags.contains(&key[0])).count()
    }

    /// Erases the garbage, and checks that nothing is left of any file.
    fn verify_empty(&mut self) {
        self.verify();
        self.erase_garbage();
        assert_eq!(self.rows_of(b"FSEQRVBNU"), 0);
        let meta: pb::ShardMetaRow = schema::get(&self.table, schema::META_KEY).unwrap().unwrap();
        assert_eq!(meta.gone_files, meta.next_file - 1);
    }

    /// Changes or deletes a row directly, bypassing the commands.
    fn corrupt_row(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let mut tx = Tx::new(&self.table, self.hash);
        match value {
            Some(value) => tx.put(key, value).unwrap(),
            None => tx.delete(key).unwrap(),
        }
        let (batch, hash) = tx.finish();
        self.table.apply(batch);
        self.hash = hash;
    }
}

/// Reads a file whose spans are inline, as a client does. `shards` begins with shard 1.
fn contents(shards: &[Shard], file: u64) -> Vec<u8> {
    let shard = &shards[usize::from(InodeId(file).shard().0) - 1];
    let opened = ask!(shard, OpenMany { inodes: vec![file] }).inodes.remove(0);
    let attributes = opened.attributes.unwrap_or_else(|| panic!("{file:#x} is gone"));
    let inline = |spans: &[pb::Span]| spans.iter().flat_map(|span| span.inline.to_vec()).collect::<Vec<u8>>();
    let Some(composed) = opened.composed else { return inline(&opened.spans) };
    let mut bytes = Vec::new();
    for piece in composed.pieces {
        let source = match piece.lender {
            0 if piece.zeros => vec![0; piece.size as usize],
            0 => inline(&composed.spans),
            lender => contents(shards, lender),
        };
        bytes.extend_from_slice(&source[piece.source_offset as usize..][..piece.size as usize]);
    }
    assert_eq!((bytes.len() as u64, Some(crc(&bytes))), (attributes.size, attributes.crc));
    bytes
}
