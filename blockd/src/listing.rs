//! Lists the objects of a bucket, or those blocks of a disk whose ids are in given ranges.

use std::time::Instant;

use eggs_proto::{BlockError, pb};

use crate::disk::Refusal;
use crate::limits::TRANSFER_MAX;
use crate::service::{Service, reply_header};
use crate::store::Store;
use crate::transfer::outcome;

/// Number of blocks in one page of a listing, the same as a bucket returns.
const PAGE_BLOCKS: usize = 1000;

impl Service {
    /// Returns one page of the objects in a bucket, or of the blocks on a disk.
    pub async fn list(&self, request: pb::ListObjectsRequest) -> pb::ListObjectsReply {
        let listed = async {
            self.check_request(request.header.as_ref())?;
            if !request.ranges.is_empty() && self.bucket(request.block_service).is_none() {
                return self.list_disk(request).await;
            }
            let unknown = || Refusal::new(BlockError::UnknownBlockService, "no such bucket");
            self.bucket(request.block_service).ok_or_else(unknown)?.list(request.page).await
        };
        let refused =
            |refusal: Refusal| pb::ListObjectsReply { error: Some(refusal.into()), ..Default::default() };
        pb::ListObjectsReply { header: Some(reply_header()), ..listed.await.unwrap_or_else(refused) }
    }

    async fn list_disk(&self, request: pb::ListObjectsRequest) -> Result<pb::ListObjectsReply, Refusal> {
        let disk = self.disk(request.block_service)?;
        let store = disk.store()?;
        let slot = self.acquire_read_slot(&disk).await?;
        let task = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            Ok(page(&store, request))
        });
        outcome(task, Instant::now() + TRANSFER_MAX, || format!("disk {}", disk.path().display())).await
    }
}

/// Returns one page of a disk's blocks. The page token is the id of the last block of the previous page.
fn page(store: &Store, mut request: pb::ListObjectsRequest) -> pb::ListObjectsReply {
    let first = u64::from_str_radix(&request.page, 16).map_or(0, |last| last.saturating_add(1));
    request.ranges.sort_by_key(|range| range.start);
    let blocks = request
        .ranges
        .iter()
        .flat_map(|range| store.blocks_in(range.start.max(first)..range.end, PAGE_BLOCKS));
    let objects =
        blocks.map(|(block, size)| pb::ListedObject { name: format!("{:016x}", block.0), size: size.into() });
    let objects = objects.take(PAGE_BLOCKS).collect::<Vec<_>>();
    let next_page = objects.get(PAGE_BLOCKS - 1).map(|last| last.name.clone()).unwrap_or_default();
    pb::ListObjectsReply { objects, next_page, ..Default::default() }
}
