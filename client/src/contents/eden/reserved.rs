//! Writes a file that consists of one short span to blocks that were reserved in advance, and links the file.
//! This takes one round trip to the disks and one write to the shard (CL-21).
//!
//! The file has not been created on the cluster, and its writer still has the bytes in memory, so after any
//! failure the writer can continue as if nothing had happened.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::cache::SpanFile;
use eggs_client_core::crc::Crc;
use eggs_client_core::layout::Storage;
use eggs_client_core::reservations::{Kind, Reservation, is_outdated};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, pb};

use super::{EdenFile, PreparedSpan};
use crate::SMALL_FILE_BYTES_MAX;
use crate::contents::unpublished::Unpublished;
use crate::contents::writer::published;
use crate::error::{ClientError, Result, if_found};
use crate::names::by_path::optional;
use crate::types::{Published, Replace};

/// Timeout for writing each MiB of a span to reserved blocks. Blocks that take longer are rewritten in the
/// normal way, which can replace slow disks.
const WRITE_TIMEOUT_PER_MIB: Duration = Duration::from_secs(2);
/// The longest file that uses reserved blocks. Its blocks fill the reservations of RS(4,2).
pub(crate) const RESERVED_FILE_BYTES_MAX: usize = 4 << 20;
/// If the blocks of a long file have taken longer than this on several hosts, the next files are written in
/// the normal way, which watches the progress of each block and avoids a slow host.
const SLOW_WRITE: Duration = Duration::from_secs(1);

/// A reservation of blocks that a writer has claimed. The reservation is abandoned when this value is
/// dropped.
pub(crate) struct TakenReservation {
    kind: Kind,
    reservation: Reservation,
    begun: Unpublished,
}

/// A file that was written to reserved blocks, and for which `LinkEden` has been sent.
#[derive(Debug)]
pub(super) struct ReservedLinkAttempt {
    file: InodeId,
    cookie: u64,
    sum: Crc,
    expected: u64,
    pub begun: Unpublished,
}

impl EdenFile {
    /// Claims reserved blocks for the file's only span, if the client has any.
    pub fn places(&self, storage: Storage) -> Result<Option<TakenReservation>> {
        let shared = &self.client.shared;
        // Only the shard knows whether the disks are so full that a span should spill to a bucket.
        let may_spill = self.spills && shared.cached_map().has_bucket;
        let is_plain = !self.has_begun() && !may_spill && self.more.afterwards.is_none();
        let Some(kind) = Kind::of(self.directory.shard(), storage).filter(|_| is_plain) else {
            return Ok(None);
        };
        let Storage::Blocks { layout, .. } = storage else { return Ok(None) };
        let Some(reservation) = shared.take_places(kind, layout, self.directory) else { return Ok(None) };
        let begun = Unpublished::of(shared, reservation.file, reservation.cookie, shared.elapsed())?;
        Ok(Some(TakenReservation { kind, reservation, begun }))
    }

    /// Combines [`EdenFile::push`] and [`EdenFile::link`], using reserved blocks. Returns `None` if the
    /// blocks were unusable, in which case nothing has changed. After an error, call
    /// [`EdenFile::end_attempt`] before linking the file in any way.
    pub async fn link_in(
        &mut self,
        TakenReservation { kind, reservation, begun }: TakenReservation,
        span: PreparedSpan,
        (name, replace, expected): (&Bytes, Replace, u64),
    ) -> Result<Option<Published>> {
        let shared = self.client.shared.clone();
        let file = reservation.file;
        let cookie = reservation.cookie;
        let sum = self.last_pieces.as_ref().map_or(span.sum(), |(sum, _)| *sum);
        let (mut new, blocks) = span.describe(0, &shared, &BTreeSet::new(), false);
        if let Some(pb::new_span::Body::Blocks(blocks)) = &mut new.body {
            blocks.avoid.clear();
            blocks.busy.clear();
        }
        let Some((blocks, encoded)) = blocks.zip(span.into_encoded()) else { return Ok(None) };
        let writes = reservation.into_writes(&blocks);
        let first_block = writes.first().map(|write| write.block);
        let patience = WRITE_TIMEOUT_PER_MIB * encoded.size.div_ceil(1 << 20);
        let began = shared.elapsed();
        let proofs = match shared.write_without_retry(writes, &encoded, patience).await {
            Ok(proofs) => proofs,
            Err(why) => {
                tracing::debug!(%file, %why, "blocks not written to their reserved locations");
                shared.places_failed(kind);
                return Ok(None);
            }
        };
        let may_have_slow_host =
            u64::from(encoded.size) > SMALL_FILE_BYTES_MAX && shared.cached_map().writable.hosts > 1;
        if may_have_slow_host && shared.elapsed() > began + SLOW_WRITE {
            shared.places_failed(kind);
        }
        let attributes = Some(self.attributes);
        let more = self.more.with_name.clone();
        let op = write_op::Op::LinkEden(pb::LinkEden {
            file: file.0,
            cookie,
            certify: Some(pb::CertifySpan { offset: 0, proofs }),
            size: sum.length,
            crc: sum.value,
            contents: Some(pb::ReservedContents { attributes, more, span: Some(new) }),
            ..self.naming(name, replace, expected)
        });
        self.attempt = Some(ReservedLinkAttempt { file, cookie, sum, expected, begun });
        let result = shared.write_fenced(self.directory, op, self.fence.as_ref()).await?;
        if matches!(&result.result, Some(write_result::Result::Error(error)) if is_outdated(error)) {
            shared.places_failed(kind);
            return self.end_attempt().await;
        }
        let published = published(result, sum, &self.what)?;
        if published.inode != file {
            return Err(ClientError::other_reply("link"));
        }
        self.forget_attempt();
        let cache = shared.partition.get().filter(|partition| partition.may_have(kind.storage_class));
        if let Some((cache, block)) = cache.zip(first_block) {
            cache.offer(SpanFile { block, span_bytes: encoded.size }, kind.storage_class, 0, encoded.bytes());
        }
        Ok(Some(published))
    }

    /// Ensures that the last attempt to link the file with reserved blocks can no longer take effect. Returns
    /// the published file if the attempt had already succeeded and its reply was lost.
    pub async fn end_attempt(&mut self) -> Result<Option<Published>> {
        let Some(&ReservedLinkAttempt { file, cookie, sum, expected, .. }) = self.attempt.as_ref() else {
            return Ok(None);
        };
        let abandon = write_op::Op::AbandonEden(pb::AbandonEden { file: file.0, cookie });
        let is_linked = match self.client.shared.write_one(file, abandon).await?.result {
            Some(write_result::Result::Done(_)) => false,
            Some(write_result::Result::Error(error)) if is_outdated(&error) => {
                if_found(self.client.stat_inode(file).await)?.is_some()
            }
            Some(write_result::Result::Error(error)) => {
                return Err(ClientError::from_shard(&error, &self.what));
            }
            _ => return Err(ClientError::other_reply("write")),
        };
        self.forget_attempt();
        let created_at = self.client.now();
        let replaced = optional(expected);
        Ok(is_linked.then_some(Published {
            inode: file,
            size: sum.length,
            crc: sum.value,
            created_at,
            replaced,
        }))
    }

    fn forget_attempt(&mut self) {
        if let Some(mut attempt) = self.attempt.take() {
            attempt.begun.published(attempt.file);
        }
    }
}
