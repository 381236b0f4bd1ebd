//! A simulated `eggs-blockd` host. Admission and layout come from `blockd/core`, and the disks are virtual.
//! The host may also serve a bucket.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_blockd_core::admission::{Space, admit_erase, check_header, check_range};
use eggs_blockd_core::fence::{self, FenceDecision};
use eggs_blockd_core::{DiskOwner, Identity, Location, Receiving, WriteAdmission};
use eggs_proto::limits::{CLASS_FLASH, LEVEL};
use eggs_proto::pb::backup_files_request::Op as FileOp;
use eggs_proto::{BlockError, BlockId, BlockServiceId, ServiceError, Time, pb};
use rand::{Rng, RngExt};

use super::bucket::SharedBucket;
use super::folders::SharedFolders;
use super::segments::Segments;
use super::{Cluster, NodeContext, Process, RegistryConnection, decode, encode, reply_header, whole_map};
use crate::bug::Bug;
use crate::kernel::{Envelope, Kernel, MICROSECOND, MILLISECOND, NodeId, Rpc, SECOND, Timer};

/// Capacity of each disk, enough for a run plus the disk's reserve.
const DISK_BYTES: u64 = 256 << 20;

pub(crate) struct BlockHost {
    pub me: NodeContext,
    pub cluster: Cluster,
    pub disks: Vec<Disk>,
    pub bucket: Option<SharedBucket>,
    pub folders: SharedFolders,
    /// Number of accepted requests that modify a disk or the bucket.
    pub changes: u64,
    line: RegistryConnection,
    /// Disk writes in progress.
    writing: BTreeMap<u64, PendingDiskWrite>,
    /// Bucket writes in progress.
    putting: BTreeMap<u64, PendingBucketWrite>,
    /// Operations on backup files in progress.
    filing: BTreeMap<u64, PendingFileOp>,
}

pub(crate) struct Disk {
    pub identity: Identity,
    pub owner: DiskOwner,
    pub segments: Segments,
    /// Whether the disk and all its data are lost.
    pub lost: bool,
    /// Whether the disk reports that it is full.
    pub full: bool,
    /// Blocks that the disk was authorized to erase. Any later write to one of them is a late write from an
    /// abandoned writer.
    pub erased: BTreeSet<BlockId>,
    /// Blocks damaged by faults. After a restart, the disk may no longer recognize them as blocks.
    pub damaged: BTreeSet<BlockId>,
}

struct PendingDiskWrite {
    from: NodeId,
    tag: u64,
    disk: usize,
    admission: WriteAdmission,
    place: Location,
}

struct PendingBucketWrite {
    from: NodeId,
    tag: u64,
    bucket: SharedBucket,
    admission: WriteAdmission,
    bytes: Bytes,
}

struct PendingFileOp {
    from: NodeId,
    tag: u64,
    place: BlockServiceId,
    op: FileOp,
}

pub(crate) fn new_identity(kernel: &mut Kernel, cluster: &Cluster, failure_domain: String) -> Identity {
    let mut key = [0; 32];
    kernel.rng.fill_bytes(&mut key);
    let service = BlockServiceId(kernel.rng.next_u64() | 1);
    Identity {
        cluster: cluster.id,
        service,
        key,
        formatted_at: Time(1),
        storage_class: CLASS_FLASH,
        failure_domain,
    }
}

impl BlockHost {
    pub fn new(me: NodeContext, cluster: Cluster, disks: usize, kernel: &mut Kernel) -> BlockHost {
        let line = RegistryConnection::new(&me, &cluster);
        let mut host = BlockHost {
            me,
            cluster,
            disks: Vec::new(),
            bucket: None,
            folders: SharedFolders::default(),
            changes: 0,
            line,
            writing: BTreeMap::new(),
            putting: BTreeMap::new(),
            filing: BTreeMap::new(),
        };
        (0..disks).for_each(|_| host.add_disk(kernel));
        host
    }

    /// Adds an empty disk in a new slot.
    pub fn add_disk(&mut self, kernel: &mut Kernel) {
        let failure_domain = format!("rack{}-{}", self.me.id, self.disks.len());
        self.disks.push(Disk {
            identity: new_identity(kernel, &self.cluster, failure_domain),
            owner: self.as_owner(),
            segments: Segments::new(DISK_BYTES),
            lost: false,
            full: false,
            erased: BTreeSet::new(),
            damaged: BTreeSet::new(),
        });
    }

    fn now(&self, kernel: &Kernel) -> Time {
        // A block service just uses the wall clock, because nothing depends on its timestamps.
        self.me.wall(kernel)
    }

    fn as_owner(&self) -> DiskOwner {
        DiskOwner { cluster: self.cluster.id, restores: self.cluster.restores }
    }

    fn may_use(&self, owner: DiskOwner) -> bool {
        fence::decide(owner, self.as_owner(), true) == FenceDecision::Use
    }

    /// Takes over the disks and bucket of an earlier cluster. It tries every disk, so only the fence keeps an
    /// old host out.
    fn take_over(&mut self) {
        let (ours, mut bucket) = (self.as_owner(), self.bucket.as_ref().map(|bucket| bucket.borrow_mut()));
        let of_disks = self.disks.iter_mut().map(|disk| &mut disk.owner);
        for owner in of_disks.chain(bucket.as_mut().map(|bucket| &mut bucket.owner)) {
            if fence::decide(*owner, ours, true) == FenceDecision::TakeOver {
                *owner = ours;
            }
        }
    }

    fn disk(&self, service: u64) -> Result<usize, BlockError> {
        let found = self.disks.iter().position(|disk| disk.identity.service.0 == service);
        let at =
            found.filter(|&at| self.may_use(self.disks[at].owner)).ok_or(BlockError::UnknownBlockService)?;
        if self.disks[at].lost { Err(BlockError::DiskLost) } else { Ok(at) }
    }

    fn bucket(&self, service: u64) -> Option<SharedBucket> {
        let bucket = self.bucket.clone().filter(|bucket| bucket.borrow().identity.service.0 == service);
        bucket.filter(|bucket| self.may_use(bucket.borrow().owner))
    }

    // ---- writes ----

    /// Starts writing a block. Returns the proof immediately if the block is already stored.
    fn begin_write(&mut self, kernel: &mut Kernel, request: &Envelope) -> Result<Option<Bytes>, BlockError> {
        let mut parts =
            request.parts.iter().map(|part| decode::<pb::WriteBlockRequest>(std::slice::from_ref(part)));
        let first = parts.next().flatten().and_then(|part| part.part);
        let Some(pb::write_block_request::Part::Start(start)) = first else {
            return Err(BlockError::Malformed);
        };
        check_header(start.header.as_ref(), self.cluster.id)?;
        if let Some(bucket) = self.bucket(start.block_service) {
            bucket.borrow().answers()?;
            let admission = WriteAdmission::decide(&bucket.borrow().identity, &start)?;
            let bytes = receive(parts, &admission)?.into();
            let number = kernel.tag();
            self.changes += 1;
            let is_early = self.cluster.bug == Some(Bug::ProofBeforePut);
            let proof = is_early.then(|| Bytes::copy_from_slice(&admission.proof));
            self.putting.insert(
                number,
                PendingBucketWrite { from: request.from, tag: request.tag, bucket, admission, bytes },
            );
            self.next_step(kernel, number);
            return Ok(proof);
        }
        let at = self.disk(start.block_service)?;
        let disk = &mut self.disks[at];
        let admission = WriteAdmission::decide(&disk.identity, &start)?;
        match disk.segments.place(admission.block) {
            Some(place) if (place.size, place.crc) != (admission.size, admission.crc) => {
                return Err(BlockError::WrongCrc);
            }
            Some(_) if disk.segments.read(admission.block).is_ok() => {
                return Ok(Some(Bytes::copy_from_slice(&admission.proof)));
            }
            // A damaged block is written again.
            Some(_) | None => {}
        }
        if self.writing.values().any(|other| other.disk == at && other.admission.block == admission.block) {
            return Err(BlockError::Busy);
        }
        let free_bytes = if disk.full { 0 } else { DISK_BYTES - disk.segments.used_bytes() };
        Space { capacity_bytes: DISK_BYTES, free_bytes }.admit(admission.size, 0)?;
        let bytes = receive(parts, &admission)?;
        let number = kernel.tag();
        let place = disk.segments.append(&disk.identity, &admission, &bytes);
        let place = place.map_err(|_| BlockError::NoSpace)?;
        self.changes += 1;
        let from = request.from;
        let tag = request.tag;
        if self.cluster.bug == Some(Bug::ProofBeforeSync) {
            disk.segments.placed(&disk.identity, admission.block, place);
            return Ok(Some(Bytes::copy_from_slice(&admission.proof)));
        }
        let writing = PendingDiskWrite { from, tag, disk: at, admission, place };
        self.writing.insert(number, writing);
        self.next_step(kernel, number);
        Ok(None)
    }

    fn next_step(&mut self, kernel: &mut Kernel, number: u64) {
        let is_busy = kernel.slow_disks.get(&self.me.id).is_some_and(|until| *until > kernel.now);
        let delay = match kernel.rng.random_range(0..40) {
            _ if is_busy => kernel.rng.random_range(SECOND..2 * SECOND),
            0 => kernel.rng.random_range(MILLISECOND..400 * MILLISECOND),
            _ => kernel.rng.random_range(20 * MICROSECOND..MILLISECOND),
        };
        self.me.timer(kernel, delay, Timer::Disk(number));
    }

    fn go_on(&mut self, kernel: &mut Kernel, number: u64) {
        if let Some(PendingFileOp { from, tag, place, op }) = self.filing.remove(&number) {
            let reply = self.serve_file(place, op);
            return self.me.reply(kernel, from, tag, Rpc::Backup, vec![encode(&reply)]);
        }
        if let Some(PendingBucketWrite { from, tag, bucket, admission, bytes }) = self.putting.remove(&number)
        {
            let stored = bucket.borrow_mut().put(admission.block, bytes);
            let reply =
                write_reply(self.now(kernel), stored.map(|()| Bytes::copy_from_slice(&admission.proof)));
            return self.me.reply(kernel, from, tag, Rpc::WriteBlock, vec![encode(&reply)]);
        }
        let Some(writing) = self.writing.remove(&number) else { return };
        let disk = &mut self.disks[writing.disk];
        let result = if disk.lost {
            Err(BlockError::DiskLost)
        } else {
            disk.segments.sync(writing.place);
            disk.segments.placed(&disk.identity, writing.admission.block, writing.place);
            Ok(Bytes::copy_from_slice(&writing.admission.proof))
        };
        let reply = write_reply(self.now(kernel), result);
        self.me.reply(kernel, writing.from, writing.tag, Rpc::WriteBlock, vec![encode(&reply)]);
    }

    // ---- backups ----

    /// Queues an operation on a backup file, to run in the disk's next step.
    fn begin_file_op(&mut self, kernel: &mut Kernel, request: &Envelope) -> Result<(), BlockError> {
        let message: pb::BackupFilesRequest = decode(&request.parts).ok_or(BlockError::Malformed)?;
        check_header(message.header.as_ref(), self.cluster.id)?;
        let place = BlockServiceId(message.block_service);
        let number = kernel.tag();
        let op = message.op.ok_or(BlockError::Malformed)?;
        self.filing.insert(number, PendingFileOp { from: request.from, tag: request.tag, place, op });
        self.next_step(kernel, number);
        Ok(())
    }

    fn serve_file(&mut self, place: BlockServiceId, op: FileOp) -> pb::BackupFilesReply {
        let answers = match self.bucket(place.0) {
            Some(bucket) => bucket.borrow().answers(),
            None => self.disk(place.0).map(drop),
        };
        if let Err(error) = answers {
            return file_refusal(error);
        }
        self.changes += u64::from(matches!(op, FileOp::Put(_) | FileOp::Delete(_)));
        self.folders.borrow_mut().serve(place, op, self.cluster.bug)
    }

    // ---- reads ----

    fn fetch(&self, request: &Envelope) -> Result<Bytes, BlockError> {
        let fetch: pb::FetchBlockRequest = decode(&request.parts).ok_or(BlockError::Malformed)?;
        check_header(fetch.header.as_ref(), self.cluster.id)?;
        let block = BlockId(fetch.block);
        let bytes = if let Some(bucket) = self.bucket(fetch.block_service) {
            bucket.borrow().get(block)?
        } else {
            let segments = &self.disks[self.disk(fetch.block_service)?].segments;
            // Half of the hosts return damaged data without checking it, so readers must verify it
            // themselves.
            let blind = self.me.id.0.is_multiple_of(2);
            if blind { segments.read_blindly(block)?.1 } else { segments.read(block)?.1 }
        };
        check_range(bytes.len() as u32, fetch.offset, fetch.length)?;
        Ok(bytes.slice(fetch.offset as usize..(fetch.offset + fetch.length) as usize))
    }

    // ---- janitor requests ----

    fn erase(&mut self, request: &Envelope) -> Result<Vec<pb::ProvenBlock>, BlockError> {
        let erase: pb::EraseBlocksRequest = decode(&request.parts).ok_or(BlockError::Malformed)?;
        check_header(erase.header.as_ref(), self.cluster.id)?;
        let mut erase_one = |block: pb::EraseBlock| {
            if let Some(bucket) = self.bucket(block.block_service) {
                self.changes += 1;
                return Ok(Bytes::copy_from_slice(&bucket.borrow_mut().erase(&block)?));
            }
            let at = self.disk(block.block_service)?;
            let disk = &mut self.disks[at];
            let proof = admit_erase(&disk.identity, &block)?;
            let block = BlockId(block.block);
            disk.segments.erase(&disk.identity, block);
            disk.erased.insert(block);
            self.changes += 1;
            Ok(Bytes::copy_from_slice(&proof))
        };
        let proven = |erased: Result<Bytes, BlockError>| pb::ProvenBlock {
            result: Some(match erased {
                Ok(proof) => pb::proven_block::Result::Proof(proof),
                Err(error) => pb::proven_block::Result::Error(error.bare()),
            }),
        };
        Ok(erase.blocks.into_iter().map(|block| proven(erase_one(block))).collect())
    }

    fn check(&self, request: &Envelope) -> Result<Vec<pb::CheckedBlock>, BlockError> {
        let check: pb::CheckBlocksRequest = decode(&request.parts).ok_or(BlockError::Malformed)?;
        check_header(check.header.as_ref(), self.cluster.id)?;
        let check_one = |expected: pb::ExpectedBlock| {
            if let Some(bucket) = self.bucket(expected.block_service) {
                return bucket.borrow().get(BlockId(expected.block)).map(drop);
            }
            let disk = &self.disks[self.disk(expected.block_service)?];
            let (place, _) = disk.segments.read(BlockId(expected.block))?;
            let right = (place.size, place.crc) == (expected.size, expected.crc);
            if right { Ok(()) } else { Err(BlockError::Corrupt) }
        };
        let checked =
            |block| pb::CheckedBlock { error: check_one(block).err().map(|error: BlockError| error.bare()) };
        Ok(check.blocks.into_iter().map(checked).collect())
    }

    fn heartbeat(&mut self, kernel: &mut Kernel) {
        let report = |disk: &Disk| {
            let used = disk.segments.used_bytes();
            pb::BlockServiceReport {
                id: disk.identity.service.0,
                key: Bytes::copy_from_slice(&disk.identity.key),
                storage_class: u32::from(disk.identity.storage_class),
                failure_domain: disk.identity.failure_domain.clone(),
                path: format!("/disks/{}", disk.identity.service.0),
                capacity_bytes: DISK_BYTES,
                available_bytes: if disk.full { 0 } else { DISK_BYTES - used },
                used_bytes: used,
                blocks: disk.segments.blocks().count() as u64,
                backup_bytes: self.folders.borrow().bytes(disk.identity.service),
                io_errors: 0,
                problem: if disk.lost { "the disk is lost".to_owned() } else { String::new() },
                ..Default::default()
            }
        };
        let register = pb::RegisterBlockServices {
            address: super::address(self.me.id),
            failure_domain: format!("host{}", self.me.id),
            block_services: self.disks.iter().map(report).collect(),
            level: LEVEL,
            ..Default::default()
        };
        // The bucket has a request of its own, because the registry refuses it below its level.
        let of_bucket = self.bucket.as_ref().map(|bucket| pb::RegisterBlockServices {
            block_services: vec![bucket.borrow().report()],
            ..register.clone()
        });
        let ops =
            std::iter::once(register).chain(of_bucket).map(pb::registry_request::Op::RegisterBlockServices);
        let ops = ops.chain([whole_map(false)]).collect();
        let now = self.now(kernel);
        self.line.ask(kernel, &self.me, &self.cluster, now, ops);
        let delay = if kernel.now < SECOND { 50 * MILLISECOND } else { self.line.pause() };
        self.me.timer(kernel, delay, Timer::Heartbeat);
    }
}

impl Disk {
    /// Returns whether the disk has an entry for the block, intact or not.
    pub fn holds(&self, block: BlockId) -> bool {
        self.segments.place(block).is_some()
    }

    /// Returns whether the block is stored intact with this CRC.
    pub fn has(&self, block: BlockId, crc: u32) -> bool {
        self.segments.read(block).is_ok_and(|(place, _)| place.crc == crc)
    }
}

fn receive(
    parts: impl Iterator<Item = Option<pb::WriteBlockRequest>>,
    admission: &WriteAdmission,
) -> Result<Vec<u8>, BlockError> {
    let mut receiving = Receiving::new(admission.size, admission.crc);
    let mut bytes = Vec::with_capacity(admission.size as usize);
    for part in parts {
        let Some(pb::write_block_request::Part::Data(data)) = part.and_then(|part| part.part) else {
            return Err(BlockError::Malformed);
        };
        receiving.push(&data)?;
        bytes.extend_from_slice(&data);
    }
    receiving.finish()?;
    Ok(bytes)
}

/// Splits a result into the results and error fields of a reply.
fn answered<R>(result: Result<Vec<R>, BlockError>) -> (Vec<R>, Option<pb::Error>) {
    match result {
        Ok(results) => (results, None),
        Err(error) => (Vec::new(), Some(error.bare())),
    }
}

fn write_reply(time: Time, result: Result<Bytes, BlockError>) -> pb::WriteBlockReply {
    let result = match result {
        Ok(proof) => pb::write_block_reply::Result::Proof(proof),
        Err(error) => pb::write_block_reply::Result::Error(error.bare()),
    };
    pb::WriteBlockReply { header: reply_header(time), result: Some(result) }
}

fn file_refusal(error: BlockError) -> pb::BackupFilesReply {
    pb::BackupFilesReply { error: Some(error.bare()), ..Default::default() }
}

fn fetch_reply(result: Result<Bytes, BlockError>) -> Vec<Bytes> {
    use pb::fetch_block_reply::Part;
    let part = |part| encode(&pb::FetchBlockReply { part: Some(part) });
    match result {
        Ok(bytes) => {
            let crc = crc32fast::hash(&bytes);
            vec![part(Part::Data(bytes)), part(Part::Crc(crc))]
        }
        Err(error) => vec![part(Part::Error(error.bare()))],
    }
}

impl Process for BlockHost {
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        self.take_over();
        for disk in &mut self.disks {
            let lose_journal = kernel.rng.random_range(0..8) == 0;
            disk.segments.open(&disk.identity, lose_journal);
        }
        self.line.start(kernel, &self.me, &self.cluster);
        self.me.timer(kernel, 0, Timer::Heartbeat);
        Ok(())
    }

    fn crash(&mut self, kernel: &mut Kernel) {
        self.writing.clear();
        // The bucket may complete the writes that it has received, but no proof is sent for them.
        for put in std::mem::take(&mut self.putting).into_values().filter(|_| kernel.chance(500)) {
            let _ = put.bucket.borrow_mut().put(put.admission.block, put.bytes);
        }
        for filing in std::mem::take(&mut self.filing).into_values().filter(|_| kernel.chance(500)) {
            self.serve_file(filing.place, filing.op);
        }
        for disk in &mut self.disks {
            disk.segments.crash(&mut kernel.rng);
        }
    }

    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String> {
        let parts = match request.rpc {
            Rpc::WriteBlock => {
                let Some(result) = self.begin_write(kernel, &request).transpose() else { return Ok(()) };
                vec![encode(&write_reply(self.now(kernel), result))]
            }
            Rpc::FetchBlock => fetch_reply(self.fetch(&request)),
            Rpc::EraseBlocks => {
                let (results, error) = answered(self.erase(&request));
                let header = reply_header(self.now(kernel));
                vec![encode(&pb::EraseBlocksReply { header, error, results })]
            }
            Rpc::CheckBlocks => {
                let (results, error) = answered(self.check(&request));
                let header = reply_header(self.now(kernel));
                vec![encode(&pb::CheckBlocksReply { header, error, results })]
            }
            Rpc::Backup => {
                let Err(error) = self.begin_file_op(kernel, &request) else { return Ok(()) };
                vec![encode(&file_refusal(error))]
            }
            Rpc::Shard | Rpc::Crossdir | Rpc::Registry | Rpc::Probe => return Ok(()),
        };
        self.me.reply(kernel, request.from, request.tag, request.rpc, parts);
        Ok(())
    }

    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String> {
        if self.line.arrived(tag, parts) {
            self.line.go_on(kernel, &self.me);
        }
        Ok(())
    }

    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String> {
        match timer {
            Timer::Disk(number) => self.go_on(kernel, number),
            Timer::Heartbeat => self.heartbeat(kernel),
            Timer::Expired(tag) => self.on_reply(kernel, tag, None)?,
            Timer::Turn | Timer::RaftTick(_) | Timer::Tick => {}
        }
        Ok(())
    }
}
