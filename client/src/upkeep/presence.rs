//! Checks whether blocks are present on their disks, without reading them in full.

use eggs_proto::pb;

use crate::upkeep::{BlockVerdict, Upkeep};

impl Upkeep {
    /// Reads the last byte of each block. The results are in the order of the blocks. For objects in a
    /// bucket, [`Upkeep::check_blocks`] is cheaper.
    pub async fn find_blocks(&self, blocks: &[pb::ExpectedBlock]) -> Vec<BlockVerdict> {
        let last_byte = |block: &pb::ExpectedBlock| pb::BlockRange {
            block_service: block.block_service,
            block: block.block,
            offset: block.size.saturating_sub(1),
            length: 1,
            cell_size: 0,
        };
        let fetched = self.client.shared.fetch_many(blocks.iter().map(last_byte).collect()).await;
        fetched.into_iter().map(|byte| BlockVerdict::from(byte.map(drop))).collect()
    }
}
