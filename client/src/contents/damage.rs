//! Detects whether a file has lost data, so that a sync can replace it.
//!
//! The registry's record of damage only selects the spans to check. The result comes from reading those
//! spans, because a report may be outdated or wrong.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use eggs_client_core::span::{Body, StoredBlock, StoredSpan};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::pb::{registry_reply, registry_request};
use eggs_proto::{InodeId, flags, pb};
use futures_util::future::BoxFuture;

use crate::contents::resolver::BATCH_BYTES;
use crate::contents::span_reader::{SpanReadTarget, SpanReader};
use crate::error::{ClientError, Result};
use crate::internal::Internal;

/// Timeout for requests to the registry. It is short, because copying files does not otherwise need the
/// registry.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The damage that the registry has on record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownDamage {
    /// The disks that are not lost. Blocks on any other disk are lost.
    present_disks: BTreeSet<u64>,
    has_lost_blocks: bool,
    /// The blocks that were reported as bad, each with its disk, as far as this client is allowed to list
    /// them.
    bad_blocks: BTreeSet<(u64, u64)>,
    /// Disks with reported blocks that are not in `bad_blocks`.
    suspect_disks: BTreeSet<u64>,
    /// Number of reported blocks on all disks, which reveals new damage on a disk that is already suspect.
    reported_blocks: u64,
}

/// Which spans [`Internal::has_lost_data`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageSearch {
    /// Only the spans that the known damage may have made unreadable.
    Known,
    /// All spans on disks, in addition to the suspect spans. Other spans in buckets are skipped, because
    /// cloud providers charge for reads.
    Thorough,
}

impl KnownDamage {
    fn new(map: &pb::ClusterMapReply, listed: &[pb::BadBlock]) -> KnownDamage {
        // An offline disk may return at any moment, so it only counts as lost once it is both stale and
        // decommissioned.
        const WRITTEN_OFF: u32 = flags::STALE | flags::DECOMMISSIONED;
        let is_lost = |disk: &&pb::BlockServiceInfo| {
            disk.flags & flags::LOST != 0 || disk.flags & WRITTEN_OFF == WRITTEN_OFF
        };
        let disks = &map.block_services;
        let bad_blocks = listed.iter().map(|bad| (bad.block_service, bad.block)).collect::<BTreeSet<_>>();
        let has_unlisted = |disk: &&pb::BlockServiceInfo| {
            disk.reported_blocks > bad_blocks.range((disk.id, 0)..=(disk.id, u64::MAX)).count() as u64
        };
        // The map does not list disks that were removed from the registry (forgotten), but the janitor counts
        // the files that needed them.
        let at_risk = map.janitor.as_ref().and_then(|janitor| janitor.at_risk.as_ref());
        KnownDamage {
            present_disks: disks.iter().filter(|disk| !is_lost(disk)).map(|disk| disk.id).collect(),
            has_lost_blocks: disks.iter().any(|disk| is_lost(&disk))
                || at_risk.is_some_and(|files| files.unreadable > 0),
            suspect_disks: disks.iter().filter(has_unlisted).map(|disk| disk.id).collect(),
            bad_blocks,
            reported_blocks: disks.iter().map(|disk| disk.reported_blocks).sum(),
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_lost_blocks && self.bad_blocks.is_empty() && self.suspect_disks.is_empty()
    }

    fn is_bad(&self, block: &StoredBlock) -> bool {
        self.has_lost_blocks && !self.present_disks.contains(&block.service.0)
            || self.bad_blocks.contains(&(block.service.0, block.block.0))
    }

    fn may_be_bad(&self, block: &StoredBlock) -> bool {
        self.is_bad(block) || self.suspect_disks.contains(&block.service.0)
    }
}

/// Returns whether more blocks are bad than parity can replace, both in the span and in its copy.
fn exceeds_parity(span: &Arc<StoredSpan>, is_bad: impl Fn(&StoredBlock) -> bool) -> bool {
    std::iter::once(span).chain(&span.copy).all(|span| match &span.body {
        Body::Blocks { layout, blocks } => {
            blocks.iter().filter(|block| is_bad(block)).count() > layout.parity()
        }
        Body::Zeros | Body::Inline(_) => false,
    })
}

impl<'a> Internal<'a> {
    /// Asks the registry for its record of damage. This costs one request in a healthy cluster.
    pub fn known_damage(self) -> BoxFuture<'a, Result<KnownDamage>> {
        Box::pin(async move {
            let shared = &self.0.shared;
            let map = shared.fetch_map(REGISTRY_TIMEOUT).await?;
            let list = registry_request::Op::ListBadBlocks(pb::ListBadBlocks::default());
            let may_list = !list.needs().secret || shared.options.secret.is_some();
            let mut listed = Vec::new();
            if may_list
                && map.block_services.iter().any(|disk| disk.reported_blocks > 0)
                && let Ok(registry_reply::Result::ListBadBlocks(reply)) =
                    shared.registry(list, REGISTRY_TIMEOUT).await
            {
                listed = reply.blocks;
            }
            Ok(KnownDamage::new(&map, &listed))
        })
    }

    /// Returns whether some bytes of a file are lost. It reads from the disks, not from a cache, and reports
    /// the bad blocks that it finds.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if the answer depends on offline disks, and the errors of reading
    /// metadata.
    pub fn has_lost_data(
        self,
        file: InodeId,
        known: &'a KnownDamage,
        search: DamageSearch,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let reader = self.0.open_inode(file).await?;
            let spans = match reader.resolver().spans(0..reader.size()).await {
                Err(error) if error.is_lender_gone() => return Ok(true),
                spans => spans?,
            };
            for (owner, span) in spans {
                let is_searched = search == DamageSearch::Thorough && span.storage_class != CLASS_CLOUD;
                if !is_searched && !exceeds_parity(&span, |block| known.may_be_bad(block)) {
                    continue;
                }
                let reading =
                    SpanReader { file: owner, is_lender: owner != file, ..reader.resolver().reading.clone() };
                match read_through(&reading, &span).await {
                    Err(ClientError::DataLost { .. }) => return Ok(true),
                    Err(ClientError::Unreachable { .. })
                        if exceeds_parity(&span, |block| known.is_bad(block)) =>
                    {
                        return Ok(true);
                    }
                    read => read?,
                }
            }
            Ok(false)
        })
    }
}

/// Reads a whole span and discards its bytes.
async fn read_through(reading: &SpanReader, span: &Arc<StoredSpan>) -> Result<()> {
    for start in (0..span.size).step_by(BATCH_BYTES as usize) {
        let range = start..span.size.min(start + BATCH_BYTES as u32);
        // If the span has just moved to other blocks, it is not lost, because the janitor was able to read
        // it.
        if reading.read(span, SpanReadTarget::Bytes(range)).await?.is_none() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use eggs_proto::{BlockId, BlockServiceId};

    use super::*;

    #[test]
    fn blocks_are_classified_by_reports_and_disk_flags() {
        let disk = |id, flags, reported_blocks| pb::BlockServiceInfo {
            id,
            flags,
            reported_blocks,
            ..Default::default()
        };
        let map = |block_services| pb::ClusterMapReply { block_services, ..Default::default() };
        assert!(
            KnownDamage::new(
                &map(vec![disk(1, 0, 0), disk(2, flags::STALE, 0), disk(3, flags::DECOMMISSIONED, 0)]),
                &[]
            )
            .is_empty()
        );

        let disks = vec![disk(1, 0, 1), disk(2, 0, 1), disk(3, flags::LOST, 0), disk(4, flags::STALE, 0)];
        let known = KnownDamage::new(
            &map(disks),
            &[pb::BadBlock { block_service: 1, block: 7, ..Default::default() }],
        );
        for (disk, block, is_bad, may_be_bad) in [
            (1, 7, true, true),
            (1, 8, false, false),
            (2, 8, false, true),
            (3, 8, true, true),
            (4, 8, false, false),
            (5, 8, true, true),
        ] {
            let block = StoredBlock {
                service: BlockServiceId(disk),
                block: BlockId(block),
                crc: 0,
                cell_crcs: Vec::new(),
            };
            assert_eq!((known.is_bad(&block), known.may_be_bad(&block)), (is_bad, may_be_bad), "{block:?}");
        }
    }
}
