//! A shard in memory, with a leader in front of it.

use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Tx};
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ServiceError, ShardError, ShardId, Time, mac, pb};
use eggs_shard_core::{Cluster, ShardMachine, level};
use prost::Message;

pub const ROOT: u64 = InodeId::ROOT.0;
pub const SECOND: u64 = 1_000_000_000;

pub struct Shard {
    pub shard: ShardId,
    pub table: MemoryTable,
    pub hash: StateHash,
    pub now: u64,
    pub cluster: Cluster,
    /// The effects of the last command.
    pub effects: Vec<eggs_shard_core::leases::Effect>,
    random: u64,
}

pub fn key_of(service: u64) -> mac::Key {
    [service as u8; 32]
}

/// Returns a cluster that has switched to a level.
pub fn switched_to(level: u32) -> Cluster {
    Cluster::from_map(&pb::ClusterMapReply { level, ..Default::default() })
}

/// Returns a cluster of `n` writable block services of class 3, each in its own domain.
pub fn cluster(n: u64) -> Cluster {
    cluster_with(n, |_| {})
}

/// Like [`cluster`], but applies `change` to each block service.
pub fn cluster_with(n: u64, change: impl Fn(&mut pb::BlockServiceInfo)) -> Cluster {
    let info = |id| pb::BlockServiceInfo {
        id,
        storage_class: 3,
        failure_domain: format!("domain {id}"),
        available_bytes: 1 << 40,
        key: key_of(id).to_vec().into(),
        ..Default::default()
    };
    let mut block_services: Vec<_> = (1..=n).map(info).collect();
    block_services.iter_mut().for_each(change);
    Cluster::from_map(&pb::ClusterMapReply { block_services, ..Default::default() })
}

impl Default for Shard {
    fn default() -> Self {
        Shard::new(1)
    }
}

impl Shard {
    pub fn new(shard: u8) -> Shard {
        let mut this = Shard {
            shard: ShardId(shard),
            table: MemoryTable::default(),
            hash: StateHash::default(),
            now: 1000 * SECOND,
            cluster: cluster(8),
            effects: Vec::new(),
            random: 7,
        };
        let mut tx = Tx::new(&this.table, this.hash);
        ShardMachine { shard: this.shard }.genesis(&mut tx).unwrap();
        let (batch, hash) = tx.finish();
        this.table.apply(batch);
        this.hash = hash;
        this
    }

    /// Creates a shard whose group is at this program's level.
    pub fn raised() -> Shard {
        Shard::at_level(LEVEL)
    }

    pub fn at_level(level: u32) -> Shard {
        let mut shard = Shard::default();
        shard.raise_to(level);
        shard
    }

    /// Raises the level, as the leader does once the cluster has switched to it.
    pub fn raise(&mut self) {
        self.raise_to(LEVEL);
    }

    fn raise_to(&mut self, level: u32) {
        let command = level::due(&self.table, &switched_to(level)).unwrap().expect("a level to raise to");
        answer(&self.apply(&command)[0]).unwrap();
    }

    pub fn with(cluster: Cluster) -> Shard {
        Shard { cluster, ..Shard::default() }
    }

    pub fn prepare(&mut self, ops: Vec<Op>, authorized: bool) -> Result<pb::ShardCommand, pb::Error> {
        let write = pb::Write {
            ops: ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect(),
            ..Default::default()
        };
        let random = &mut self.random;
        let mut entropy = || {
            *random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            *random ^ (*random >> 29)
        };
        let now = Time(self.now);
        let cluster = &self.cluster;
        eggs_shard_core::prepare(self.shard, &self.table, write, authorized, now, &mut entropy, cluster)
    }

    pub fn apply(&mut self, command: &pb::ShardCommand) -> Vec<pb::WriteResult> {
        self.apply_bytes(&command.encode_to_vec())
    }

    pub fn apply_bytes(&mut self, command: &[u8]) -> Vec<pb::WriteResult> {
        let mut reply = self.apply_unsigned(command);
        eggs_shard_core::sign(&mut reply, &self.cluster).unwrap();
        reply.results
    }

    pub fn apply_unsigned(&mut self, command: &[u8]) -> pb::WriteReply {
        self.now += SECOND;
        let command = command.to_vec().into();
        let entry = pb::LogEntry { time: self.now, session: 0, sequence: 0, command };
        let mut tx = Tx::new(&self.table, self.hash);
        let machine = ShardMachine { shard: self.shard };
        let Applied::Ran(outcome) = group::apply(&machine, &mut tx, &entry.encode_to_vec()).unwrap() else {
            panic!("the command did not run")
        };
        let (batch, hash) = tx.finish();
        self.table.apply(batch);
        self.hash = hash;
        self.effects = outcome.effects;
        pb::WriteReply::decode(outcome.reply).unwrap()
    }

    /// Applies operations as one batch, with the cluster secret.
    pub fn batch(&mut self, ops: Vec<Op>) -> Vec<pb::WriteResult> {
        let command = self.prepare(ops, true).unwrap();
        self.apply(&command)
    }

    pub fn one(&mut self, op: Op) -> (Time, Result<Answer, ShardError>) {
        let results = self.batch(vec![op]);
        let [result] = &results[..] else { panic!("{} results for one operation", results.len()) };
        (Time(result.time), answer(result))
    }

    pub fn ok(&mut self, op: Op) -> Answer {
        let what = format!("{op:?}");
        self.one(op).1.unwrap_or_else(|error| panic!("{error}: {what}"))
    }

    /// Applies an operation that must be refused, and checks that it changed nothing (SH-11).
    pub fn refused(&mut self, op: Op) -> ShardError {
        let what = format!("{op:?}");
        let before = self.rows();
        let error = self.one(op).1.map(|answer| panic!("{answer:?} for {what}")).unwrap_err();
        assert_eq!(before, self.rows(), "refused with '{error}', but it changed something: {what}");
        error
    }

    /// Returns all rows except the clock and the recorded step outcomes.
    pub fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let ours = |key: &[u8]| key[0] != 0 && key[0] != b'T';
        self.table.iter().filter(|(k, _)| ours(k)).map(|(k, v)| (k.to_vec(), v.to_vec())).collect()
    }

    pub fn read(&self, op: Read) -> Reply {
        if let Read::ListGarbage(_) = op {
            let views = |_| Some(&self.table);
            let found = eggs_shard_core::look(views, self.shard, (&op, None), &self.cluster, Time(self.now));
            return found.unwrap().unwrap();
        }
        eggs_shard_core::read(self.shard, &self.table, &op, Time(self.now)).unwrap()
    }

    pub fn walk(&self, walk: &pb::Walk) -> Result<pb::WalkReply, pb::Error> {
        let views = |shard| (shard == self.shard).then_some(&self.table);
        eggs_shard_core::walk(views, walk, &self.cluster).unwrap()
    }

    pub fn list(&self, list: pb::List) -> Vec<pb::Entry> {
        match self.read(Read::List(list)) {
            Reply::List(reply) => reply.entries,
            other => panic!("{other:?}"),
        }
    }

    pub fn stat(&self, inode: u64) -> Option<pb::Attributes> {
        match self.read(Read::Stat(pb::Stat { inode, ..Default::default() })) {
            Reply::Stat(reply) => reply.attributes,
            Reply::Error(error) => {
                assert_eq!(ShardError::from_code(error.code), Some(ShardError::NotFound));
                None
            }
            other => panic!("{other:?}"),
        }
    }

    pub fn findings(&self) -> Vec<String> {
        let mut op = pb::Check { limit_rows: 3, ..Default::default() };
        let mut findings = Vec::new();
        loop {
            let Reply::Check(reply) = self.read(Read::Check(op.clone())) else { panic!("no check") };
            findings.extend(reply.findings.into_iter().map(|f| format!("{}: {}", f.invariant, f.message)));
            if reply.cursor.is_empty() {
                return findings;
            }
            op.cursor = reply.cursor;
        }
    }

    /// Checks that fsck finds nothing and that the state hash is correct.
    pub fn verify(&self) {
        assert_eq!(self.findings(), Vec::<String>::new());
        let mut hash = StateHash::default();
        for (key, value) in self.table.iter() {
            hash.insert(key, value);
        }
        assert_eq!(hash, self.hash);
    }

    pub fn put(&mut self, directory: u64, name: &str, bytes: &[u8]) -> u64 {
        match self.ok(put_small(directory, name, bytes, pb::Replace::File)) {
            Answer::Link(reply) => reply.inode,
            other => panic!("{other:?}"),
        }
    }

    /// Creates and links a directory on this shard, as the coordinator does.
    pub fn mkdir(&mut self, transaction: u64, parent: u64, name: &str) -> u64 {
        let made = self.ok(Op::CreateDirectory(pb::CreateDirectory {
            transaction,
            owner: parent,
            attributes: Some(pb::NewAttributes { mode: 0o755, ..Default::default() }),
            ..Default::default()
        }));
        let Answer::Link(made) = made else { panic!("{made:?}") };
        self.ok(Op::LinkEdge(pb::LinkEdge {
            transaction,
            directory: parent,
            name: name.to_owned().into(),
            target: made.inode,
            replace: 0,
            ..Default::default()
        }));
        made.inode
    }

    /// Publishes a file with one span of `size` bytes in (4, 2) blocks.
    pub fn put_blocks(&mut self, name: &str, size: u32) -> u64 {
        let eden = eden(self.ok(start(ROOT, Some(blocks_span(0, size, 77, 4, 2)))));
        let certify = Some(pb::CertifySpan { offset: 0, proofs: Shard::proofs(&eden.blocks) });
        self.ok(publish(&eden, certify, name, u64::from(size), 77));
        eden.file
    }

    pub fn spans(&self, file: u64) -> Vec<pb::Span> {
        match self.read(Read::GetSpans(pb::GetSpans {
            file,
            offset: 0,
            limit: 0,
            in_writing: true,
            knows_pieces: false,
        })) {
            Reply::GetSpans(reply) => reply.spans,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the blocks of a file's first span.
    pub fn blocks(&self, file: u64) -> Vec<pb::Block> {
        self.spans(file).remove(0).blocks.unwrap().blocks
    }

    /// Returns a signed page of garbage.
    pub fn garbage_page(&self, after_file: u64, limit: u32) -> pb::ListGarbageReply {
        let Reply::ListGarbage(mut reply) =
            self.read(Read::ListGarbage(pb::ListGarbage { after_file, limit, ..Default::default() }))
        else {
            panic!("no garbage")
        };
        eggs_shard_core::sign_garbage(&mut reply, &self.cluster);
        reply
    }

    pub fn garbage(&self) -> Vec<pb::GarbageBlock> {
        let reply = self.garbage_page(0, 0);
        assert!(!reply.more);
        reply.blocks
    }

    /// Returns the proofs that the block services would give for the placed blocks.
    pub fn proofs(placed: &[pb::PlacedBlock]) -> Vec<bytes::Bytes> {
        placed
            .iter()
            .map(|block| {
                let service = BlockServiceId(block.block_service);
                let id = BlockId(block.block);
                let key = key_of(block.block_service);
                let certificate = mac::write_certificate(&key, service, id, block.size, block.crc);
                assert_eq!(block.certificate, certificate.to_vec());
                mac::write_proof(&key, service, id, block.size, block.crc).to_vec().into()
            })
            .collect()
    }
}

/// Decodes the code of a wire error.
pub fn code(error: &pb::Error) -> ShardError {
    ShardError::from_code(error.code).unwrap()
}

pub fn answer(result: &pb::WriteResult) -> Result<Answer, ShardError> {
    match result.result.clone().unwrap() {
        Answer::Error(error) => Err(ShardError::from_code(error.code).unwrap()),
        answer => Ok(answer),
    }
}

pub fn eden(answer: Answer) -> pb::EdenReply {
    match answer {
        Answer::Eden(reply) => reply,
        other => panic!("{other:?}"),
    }
}

pub fn link(answer: Answer) -> pb::LinkReply {
    match answer {
        Answer::Link(reply) => reply,
        other => panic!("{other:?}"),
    }
}

pub fn put_small(directory: u64, name: &str, bytes: &[u8], replace: pb::Replace) -> Op {
    Op::PutSmall(pb::PutSmall {
        directory,
        name: name.to_owned().into(),
        bytes: bytes.to_vec().into(),
        symlink: false,
        attributes: Some(pb::NewAttributes { mode: 0o644, uid: 1, gid: 2, mtime: None }),
        replace: replace as i32,
        ..Default::default()
    })
}

pub fn publish(
    eden: &pb::EdenReply,
    certify: Option<pb::CertifySpan>,
    name: &str,
    size: u64,
    crc: u32,
) -> Op {
    Op::LinkEden(pb::LinkEden {
        file: eden.file,
        cookie: eden.cookie,
        certify,
        directory: ROOT,
        name: name.to_owned().into(),
        replace: pb::Replace::File as i32,
        size,
        crc,
        ..Default::default()
    })
}

pub fn unlink(directory: u64, name: &str) -> Op {
    Op::Unlink(pb::Unlink { directory, name: name.to_owned().into(), expected: 0, ..Default::default() })
}

pub fn rename(directory: u64, old: &str, new: &str, replace: pb::Replace) -> Op {
    Op::Rename(pb::Rename {
        directory,
        old_name: old.to_owned().into(),
        new_name: new.to_owned().into(),
        replace: replace as i32,
    })
}

pub fn start(directory: u64, span: Option<pb::NewSpan>) -> Op {
    Op::StartEden(pb::StartEden {
        directory,
        attributes: Some(pb::NewAttributes { mode: 0o600, ..Default::default() }),
        note: "/a/note".to_owned(),
        span,
        ..Default::default()
    })
}

pub fn inline_span(offset: u64, bytes: &[u8]) -> pb::NewSpan {
    pb::NewSpan {
        offset,
        size: bytes.len() as u32,
        crc: crc(bytes),
        body: Some(pb::new_span::Body::Inline(bytes.to_vec().into())),
    }
}

pub fn zeros_span(offset: u64, size: u32) -> pb::NewSpan {
    let crc = crc(&vec![0; size as usize]);
    pb::NewSpan { offset, size, crc, body: Some(pb::new_span::Body::Zeros(pb::Done {})) }
}

/// Builds a span of `size` bytes in (data, parity) blocks with one stripe. The contents of the blocks do not
/// matter.
pub fn blocks_span(offset: u64, size: u32, crc: u32, data: u32, parity: u32) -> pb::NewSpan {
    let block = |index| pb::NewBlock { crc: if data == 1 { 5 } else { index }, cell_crcs: vec![9] };
    pb::NewSpan {
        offset,
        size,
        crc,
        body: Some(pb::new_span::Body::Blocks(pb::NewBlocks {
            busy: Vec::new(),
            storage_class: 3,
            data,
            parity,
            stripes: 1,
            cell_size: size.div_ceil(data),
            blocks: (0..data + parity).map(block).collect(),
            avoid: Vec::new(),
            spills: false,
            fitting: None,
        })),
    }
}

/// CRC-32 (ISO-HDLC), bit by bit: independent of the library the shard uses.
pub fn crc(bytes: &[u8]) -> u32 {
    let mut crc = !0u32;
    for &byte in bytes {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0xedb8_8320 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}
