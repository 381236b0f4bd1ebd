//! Adds block certificates and placement hints for new directories to a reply. The leader adds certificates
//! at this stage to keep secrets out of the log. Replies to reads are signed in the same way as replies to
//! writes.

use bytes::Bytes;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ServiceError, ShardError, mac, pb};

use crate::cluster::Cluster;
use crate::trees::stays;

/// Signs every placed block in a reply. For each new directory, adds a hint about where its parent's next
/// subdirectories should go.
///
/// # Errors
/// Fails if the key of a block service is unknown here, because this host has just started or the service is
/// new. The client then retries its request, which is answered from its session.
pub fn sign(reply: &mut pb::WriteReply, cluster: &Cluster) -> Result<(), pb::Error> {
    for result in &mut reply.results {
        match &mut result.result {
            Some(pb::write_result::Result::Eden(eden)) => {
                if eden.blocks.iter().any(|block| block.is_reserved) {
                    sign_reserved(&mut eden.blocks, cluster);
                } else {
                    sign_blocks(&mut eden.blocks, cluster);
                }
                if eden.blocks.iter().any(|block| block.certificate.is_empty() && block.instead.is_none()) {
                    return Err(ShardError::Busy.with("the keys of the block services are not known yet"));
                }
            }
            Some(pb::write_result::Result::LocalMkdir(made)) if made.placing() == pb::Placing::Unknown => {
                let shard = InodeId(made.inode).shard();
                made.set_placing(stays(shard, made.weight, cluster));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Signs placed blocks. A block stays unsigned if its service's key is unknown.
pub fn sign_blocks(blocks: &mut [pb::PlacedBlock], cluster: &Cluster) {
    for placed in blocks {
        let service = BlockServiceId(placed.block_service);
        if let Some(key) = cluster.key(service) {
            let block = BlockId(placed.block);
            let certificate = mac::write_certificate(key, service, block, placed.size, placed.crc);
            placed.certificate = Bytes::copy_from_slice(&certificate);
        }
    }
}

fn sign_reserved(blocks: &mut [pb::PlacedBlock], cluster: &Cluster) {
    for placed in blocks {
        let service = BlockServiceId(placed.block_service);
        if let Some(key) = cluster.key(service) {
            let certificate = mac::reserved_certificate(key, service, BlockId(placed.block));
            placed.certificate = Bytes::copy_from_slice(&certificate);
        }
    }
}

/// Signs the permission to erase each block. A block stays unsigned if its service's key is unknown, because
/// the service has left the cluster or is not known here yet.
pub fn sign_garbage(reply: &mut pb::ListGarbageReply, cluster: &Cluster) {
    for garbage in &mut reply.blocks {
        let service = BlockServiceId(garbage.block_service);
        let block = BlockId(garbage.block);
        if let Some(key) = cluster.key(service) {
            let certificate = mac::erase_certificate(key, service, block);
            garbage.certificate = Bytes::copy_from_slice(&certificate);
        }
    }
}
