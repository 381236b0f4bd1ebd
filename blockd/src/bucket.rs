//! A bucket as a block service. Each block is one object, `blocks/ID`. No state is stored on this host, so
//! several hosts may serve the same bucket.
//!
//! This file handles the requests. `bucket/watch` determines which block service the bucket is and whether it
//! responds. `bucket/owner` determines whether this cluster may modify it, and `bucket/coding` encrypts.

pub(crate) mod backups;
mod coding;
pub(crate) mod identity;
mod key;
pub(crate) mod owner;
mod watch;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use eggs_blockd_core::admission::{Receiving, admit_erase};
use eggs_blockd_core::bucket_identity::BucketIdentity;
use eggs_blockd_core::{Identity, WriteAdmission};
use eggs_cloud::{ErrorKind, Metadata, Upload};
use eggs_daemon::meter::Meter;
use eggs_daemon::registry::Registry;
use eggs_proto::limits::{BLOCK_BYTES_MAX, CLASS_CLOUD, DATA_MESSAGE_BYTES};
use eggs_proto::pb::write_block_request::Part;
use eggs_proto::{BlockError, BlockServiceId, mac, pb};
use futures_util::{Stream, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;

pub(crate) use self::coding::Coding;
use self::coding::Encoder;
use self::identity::Unusable;
pub(crate) use self::key::BucketKey;
use self::watch::ExpectedIdentity;
pub(crate) use self::watch::POLL_INTERVAL;
use crate::disk::Refusal;
use crate::limits::{
    BUCKET_REQUESTS_MAX, BUCKET_UPLOADS_BYTES_MAX, CHECK_REQUEST_MAX, REFUSED_PAUSE, SILENCE_MAX, WAIT_MAX,
    for_memory,
};
use crate::telemetry;
use crate::transfer::next_part;

const BLOCKS: &str = "blocks/";
/// The object metadata key that holds a block's CRC.
const CRC: &str = "crc32";

type Answer<T> = Result<T, Refusal>;

#[derive(Debug)]
pub(crate) struct BucketBlockService {
    objects: eggs_cloud::Bucket,
    identity: OnceLock<Identity>,
    expected: OnceLock<ExpectedIdentity>,
    /// The object encoding, set once the `identity` object has been read.
    coding: OnceLock<Coding>,
    registry: OnceLock<Registry>,
    state: Mutex<BucketServiceState>,
    /// The start time and outcome of the last ownership check.
    owner_check: tokio::sync::Mutex<Option<(Instant, Result<(), Unusable>)>>,
    /// Limits the bytes that streamed writes buffer until the bucket has stored them.
    uploads: Semaphore,
    requests: Semaphore,
    meter: Arc<Meter>,
}

#[derive(Debug, Default)]
struct BucketServiceState {
    /// The reason why no requests are currently sent to the bucket.
    problem: Option<String>,
    /// Usage according to the last listing, adjusted for this host's writes and erases since then.
    used_bytes: u64,
    blocks: u64,
    /// Set if the cluster has rejected the bucket, which is then not served. Heartbeats omit the bucket until
    /// this time.
    refused_until: Option<Instant>,
    /// The fingerprints of the data directories of this cluster's registry, which distinguish the cluster
    /// from its copies.
    fingerprints: BTreeSet<u64>,
    leader_epochs: Vec<pb::Reign>,
    /// The contents of the `identity` object at the last check.
    seen: Option<BucketIdentity>,
    /// The reason why this cluster does not own the bucket and may only read it.
    foreign: Option<String>,
    /// A block that two clusters have written. Kept here until the conflict is recorded in the bucket.
    conflict: Option<u64>,
    erased_blocks: pb::ErasedBlocks,
}

fn path(block: u64) -> String {
    format!("{BLOCKS}{block:016x}")
}

/// A block that is being uploaded to the bucket.
struct BlockUpload {
    admission: WriteAdmission,
    encoder: Encoder,
    upload: Upload,
}

impl BlockUpload {
    async fn write(&mut self, piece: Bytes) -> eggs_cloud::Result<()> {
        for bytes in self.encoder.push(piece)? {
            self.upload.write(bytes).await?;
        }
        Ok(())
    }
}

impl BucketBlockService {
    pub fn new(objects: eggs_cloud::Bucket, meter: Arc<Meter>) -> Arc<BucketBlockService> {
        let uploads = Semaphore::new(for_memory(BUCKET_UPLOADS_BYTES_MAX));
        let requests = Semaphore::new(for_memory(BUCKET_REQUESTS_MAX));
        Arc::new(BucketBlockService {
            objects,
            identity: OnceLock::new(),
            expected: OnceLock::new(),
            coding: OnceLock::new(),
            registry: OnceLock::new(),
            state: Mutex::default(),
            owner_check: tokio::sync::Mutex::default(),
            uploads,
            requests,
            meter,
        })
    }

    pub fn id(&self) -> Option<BlockServiceId> {
        self.identity.get().map(|identity| identity.service)
    }

    /// Returns the report for the registry, or `None` until the bucket's block service id is known.
    pub fn report(&self) -> Option<pb::BlockServiceReport> {
        let (identity, state) = (self.identity.get()?, self.state.lock());
        Some(pb::BlockServiceReport {
            id: identity.service.0,
            key: identity.key.to_vec().into(),
            storage_class: CLASS_CLOUD.into(),
            failure_domain: identity.failure_domain.clone(),
            path: self.objects.address().to_string(),
            used_bytes: state.used_bytes,
            blocks: state.blocks,
            read_only: state.foreign.is_some(),
            is_encrypted: self.coding.get().is_some_and(Coding::is_encrypted),
            erased_blocks: state.erased_blocks.into(),
            problem: state.problem.clone().unwrap_or_default(),
            ..Default::default()
        })
    }

    /// Records the cluster's reply to a report.
    pub fn answered(&self, refusal: Option<&str>) {
        let until = refusal.map(|_| Instant::now() + REFUSED_PAUSE);
        self.state.lock().refused_until = until;
        if let Some(why) = refusal {
            tracing::error!(bucket = %self.objects.address(), why, "bucket was rejected by the cluster");
        }
    }

    pub fn is_refused(&self) -> bool {
        self.state.lock().refused_until.is_some_and(|until| until > Instant::now())
    }

    /// Writes a block from a stream. The object is created only if size and CRC are correct, and the proof is
    /// returned only after that (BL-1).
    pub async fn write<S, E>(
        &self,
        start: &pb::WriteStart,
        messages: &mut S,
        deadline: Instant,
    ) -> Answer<mac::Mac>
    where
        S: Stream<Item = Result<pb::WriteBlockRequest, E>> + Unpin,
    {
        let mut sending = self.begin(start)?;
        let memory = Upload::memory(self.coding()?.stored_size(start.size.into()));
        let memory = memory.min(for_memory(BUCKET_UPLOADS_BYTES_MAX) as u64);
        let _memory = self.take(&self.uploads, memory as u32).await?;
        let mut receiving = Receiving::new(start.size, start.crc);
        while receiving.missing() > 0
            && let Some(Part::Data(piece)) = next_part(messages, deadline).await?
        {
            receiving.push(&piece).map_err(|error| self.refusal(error, "a block"))?;
            sending.write(piece).await.map_err(|error| self.failure(&error))?;
        }
        self.finish(sending, receiving).await
    }

    pub async fn write_whole(&self, block: pb::WholeBlock) -> Answer<mac::Mac> {
        let pb::WholeBlock { block_service, block, crc, certificate, data } = block;
        let size = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let mut sending =
            self.begin(&pb::WriteStart { header: None, block_service, block, size, crc, certificate })?;
        let mut receiving = Receiving::new(size, crc);
        receiving.push_all(&data).map_err(|error| self.refusal(error, "a block"))?;
        sending.write(data).await.map_err(|error| self.failure(&error))?;
        self.finish(sending, receiving).await
    }

    fn begin(&self, start: &pb::WriteStart) -> Answer<BlockUpload> {
        let admission = WriteAdmission::decide(self.identity()?, start)
            .map_err(|error| self.refusal(error, "a block"))?;
        self.check_owner()?;
        let coding = self.coding()?;
        let path = path(start.block);
        let size = u64::from(start.size);
        let metadata = Metadata::from([(CRC.to_owned(), coding.metadata_crc(&path, start.crc))]);
        let upload = self.objects.upload(&path, coding.stored_size(size), metadata);
        let upload = upload.map_err(|error| self.failure(&error))?;
        Ok(BlockUpload { admission, encoder: coding.encoder(&path, size), upload })
    }

    async fn finish(&self, sending: BlockUpload, receiving: Receiving) -> Answer<mac::Mac> {
        let BlockUpload { admission, upload, .. } = sending;
        receiving.finish().map_err(|error| self.refusal(error, admission.block))?;
        let _place = self.take(&self.requests, 1).await?;
        match upload.finish_new().await {
            // An existing block is never overwritten with different contents (BL-4).
            Err(error) if error.kind() == ErrorKind::Exists => {
                return Err(self.record_conflict(admission.block.0).await);
            }
            stored => stored.map_err(|error| self.failure(&error))?,
        }
        telemetry::written(
            &self.meter.cloud_written_bytes,
            self.identity()?.service,
            1,
            admission.size.into(),
        );
        let mut state = self.state.lock();
        (state.blocks, state.used_bytes) = (state.blocks + 1, state.used_bytes + u64::from(admission.size));
        Ok(admission.proof)
    }

    /// Streams a range of a block to the reader while it arrives from the bucket. Returns the CRC of the
    /// bytes that were sent.
    pub async fn fetch(
        &self,
        request: &pb::FetchBlockRequest,
        pieces: &mpsc::Sender<pb::FetchBlockReply>,
    ) -> Answer<u32> {
        let send = |piece| async {
            let reply = pb::FetchBlockReply { part: Some(pb::fetch_block_reply::Part::Data(piece)) };
            matches!(timeout(SILENCE_MAX, pieces.send(reply)).await, Ok(Ok(())))
        };
        tokio::select! {
            sent = self.read(request.block, request.offset, request.length, send) => sent,
            () = pieces.closed() => Err(self.refusal(BlockError::Busy, "the reader has disconnected")),
        }
    }

    pub async fn fetch_range(&self, range: pb::BlockRange) -> Answer<Bytes> {
        let mut bytes = Vec::with_capacity(range.length as usize);
        let keep = |piece: Bytes| {
            bytes.extend_from_slice(&piece);
            std::future::ready(true)
        };
        self.read(range.block, range.offset, range.length, keep).await?;
        Ok(bytes.into())
    }

    /// Streams a range of a block to `deliver`, which returns whether the reader is still listening.
    async fn read<F: Future<Output = bool>>(
        &self,
        block: u64,
        offset: u32,
        length: u32,
        mut deliver: impl FnMut(Bytes) -> F,
    ) -> Answer<u32> {
        let service = self.identity()?.service;
        let range = u64::from(offset)..u64::from(offset) + u64::from(length);
        if range.is_empty() || range.end > u64::from(BLOCK_BYTES_MAX) {
            return Err(self.refusal(BlockError::OutOfRange, path(block)));
        }
        let coding = self.coding()?;
        let path = path(block);
        let too_short = || self.refusal(BlockError::Corrupt, format_args!("{path} is too short"));
        let _place = self.take(&self.requests, 1).await?;
        let (object, mut stream) = match self.objects.download(&path, coding.stored_range(&range)).await {
            Ok(download) => download,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(self.damage(BlockError::UnknownBlock, &path).await);
            }
            Err(error) if error.kind() == ErrorKind::Changed => return Err(too_short()),
            Err(error) => return Err(self.failure(&error)),
        };
        let mut decoder = coding.decoder(&path, object.size, range).ok_or_else(too_short)?;
        let mut hasher = crc32fast::Hasher::new();
        let mut sent = 0;
        while let Some(stored) =
            stream.try_next().await.map_err(|error| self.refusal(BlockError::Busy, error))?
        {
            let Some(pieces) = decoder.push(stored) else {
                return Err(self.damage(BlockError::Corrupt, &path).await);
            };
            for mut bytes in pieces {
                hasher.update(&bytes);
                sent += bytes.len();
                while !bytes.is_empty() {
                    if !deliver(bytes.split_to(bytes.len().min(DATA_MESSAGE_BYTES))).await {
                        return Err(self.refusal(BlockError::Busy, "the reader is too slow"));
                    }
                }
            }
        }
        if sent != length as usize {
            return Err(self.refusal(BlockError::Busy, "its response ended early"));
        }
        telemetry::read(&self.meter.cloud_read_bytes, service, 1, length.into());
        Ok(hasher.finalize())
    }

    pub async fn erase(&self, request: pb::EraseBlock) -> Answer<mac::Mac> {
        let path = path(request.block);
        let proof = admit_erase(self.identity()?, &request).map_err(|error| self.refusal(error, &path))?;
        self.delete(path).await?;
        let mut state = self.state.lock();
        // Subtract the average block size, because the erased block's size is not known here. The next
        // listing of the bucket corrects the total.
        state.used_bytes -= state.used_bytes / state.blocks.max(1);
        state.blocks = state.blocks.saturating_sub(1);
        Ok(proof)
    }

    async fn delete(&self, path: String) -> Answer<()> {
        let _place = self.take(&self.requests, 1).await?;
        // Check the bucket's ownership again before deleting: a restore may just have taken over the bucket,
        // or another host may have found a conflict on this block.
        self.confirm_owner().await?;
        self.objects.delete(&path).await.map_err(|error| self.failure(&error))
    }

    /// Checks only the size and the recorded CRC of a block, because cloud providers charge for reading the
    /// data.
    pub async fn check(&self, expected: pb::ExpectedBlock) -> Answer<()> {
        self.identity()?;
        let coding = self.coding()?;
        let path = path(expected.block);
        let _place = self.take(&self.requests, 1).await?;
        // Use a short timeout, because the results for the disks in the same request wait for this one.
        let found = self.objects.within(2 * CHECK_REQUEST_MAX).head(&path).await;
        let Some(found) = found.map_err(|error| self.failure(&error))? else {
            return Err(self.damage(BlockError::UnknownBlock, &path).await);
        };
        // Accept an object without a CRC, because a tool that copied the bucket may have dropped the object
        // metadata.
        let has_other_crc =
            found.metadata.get(CRC).is_some_and(|crc| *crc != coding.metadata_crc(&path, expected.crc));
        if found.size == coding.stored_size(expected.size.into()) && !has_other_crc {
            Ok(())
        } else {
            Err(self.refusal(BlockError::Corrupt, path))
        }
    }

    /// Lists a page of block objects. Each size is the size of the block, or the stored size if the object
    /// cannot be a valid block.
    pub async fn list(&self, page: String) -> Answer<pb::ListObjectsReply> {
        let coding = self.coding()?;
        let page = self
            .objects
            .list(BLOCKS, Some(page).filter(|page| !page.is_empty()))
            .await
            .map_err(|error| self.failure(&error))?;
        let objects = page.objects.into_iter().map(|object| pb::ListedObject {
            size: coding.contents_size(object.size).unwrap_or(object.size),
            name: object.name,
        });
        Ok(pb::ListObjectsReply {
            objects: objects.collect(),
            next_page: page.next.unwrap_or_default(),
            ..Default::default()
        })
    }

    /// Reports an object as missing or corrupt, but only after confirming that the bucket has not been
    /// emptied or replaced. In such a bucket, all objects would seem damaged, and the janitor would drop
    /// their copies.
    async fn damage(&self, code: BlockError, path: &str) -> Refusal {
        match self.look().await {
            Ok(()) => self.refusal(code, path),
            Err(why) => self.refusal(BlockError::Busy, why),
        }
    }

    fn coding(&self) -> Answer<&Coding> {
        self.coding.get().ok_or_else(|| self.refusal(BlockError::Busy, "its identity has not been read yet"))
    }

    fn identity(&self) -> Answer<&Identity> {
        let state = self.state.lock();
        let refused = state.refused_until.map(|_| "the cluster has not accepted this address");
        match (self.identity.get(), state.problem.as_deref().or(refused)) {
            (Some(identity), None) => Ok(identity),
            (_, problem) => Err(self.refusal(BlockError::Busy, problem.unwrap_or_default())),
        }
    }

    async fn take<'a>(&self, of: &'a Semaphore, permits: u32) -> Answer<SemaphorePermit<'a>> {
        let taken = timeout(WAIT_MAX, of.acquire_many(permits)).await.ok().and_then(Result::ok);
        taken.ok_or_else(|| self.refusal(BlockError::Busy, "too many blocks in flight"))
    }

    fn refusal(&self, code: BlockError, what: impl std::fmt::Display) -> Refusal {
        Refusal::new(code, format!("{}: {what}", self.objects.address()))
    }

    /// Converts a failed request into a retryable error, because a failed request never proves that blocks
    /// are lost.
    fn failure(&self, error: &eggs_cloud::Error) -> Refusal {
        self.refusal(if error.kind() == ErrorKind::Away { BlockError::Busy } else { BlockError::Io }, error)
    }
}
