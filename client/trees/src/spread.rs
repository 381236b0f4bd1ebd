//! Checks whether the blocks of a span are spread over enough disks and failure domains.

use std::collections::BTreeMap;

use eggs_janitor_core::spread::{SharedPart, shared};
use eggs_proto::pb::{BlockServiceInfo, Blocks, ClusterMapReply, Span};
use eggs_proto::{BlockServiceId, spread};

/// The disks of a cluster by id.
#[derive(Debug, Default)]
pub struct Disks(BTreeMap<u64, BlockServiceInfo>);

impl Disks {
    pub fn of(map: ClusterMapReply) -> Disks {
        Disks(map.block_services.into_iter().map(|disk| (disk.id, disk)).collect())
    }

    pub fn get(&self, service: u64) -> Option<&BlockServiceInfo> {
        self.0.get(&service)
    }

    /// Returns the label `crowded` or `exposed` if the span's blocks are spread over too few disks or failure
    /// domains.
    pub fn word(&self, blocks: &Blocks) -> Option<&'static str> {
        let span = Span { blocks: Some(blocks.clone()), ..Span::default() };
        spread::shape(&span, |disk| self.get(disk).map(|disk| &disk.failure_domain))?.0.word()
    }

    /// Describes why a span is under-spread, which means that two of its blocks share a disk or a failure
    /// domain.
    pub fn under_spread(&self, blocks: &Blocks) -> Option<String> {
        let domain = |id: BlockServiceId| self.get(id.0).map(|disk| &disk.failure_domain[..]);
        let (place, there) = shared(blocks, domain)?;
        let place = match place {
            SharedPart::Disk(id) => format!("disk {id}"),
            SharedPart::FailureDomain(name) => format!("failure domain {name}"),
        };
        let there: Vec<String> = there.iter().map(usize::to_string).collect();
        Some(format!("blocks {} share the {place}", there.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::Block;

    use super::*;

    #[test]
    fn detects_blocks_sharing_a_disk_or_failure_domain() {
        let disk = |id: u64, domain: &str| BlockServiceInfo {
            id,
            failure_domain: domain.to_owned(),
            ..BlockServiceInfo::default()
        };
        let block_services = vec![disk(1, "a"), disk(2, "b"), disk(3, "b")];
        let disks = Disks::of(ClusterMapReply { block_services, ..ClusterMapReply::default() });
        let spread = |services: &[u64]| {
            let block = |&block_service: &u64| Block { block_service, ..Block::default() };
            let blocks = services.iter().map(block).collect();
            disks.under_spread(&Blocks { blocks, ..Blocks::default() })
        };
        assert_eq!(spread(&[1, 2]), None);
        assert_eq!(spread(&[1, 9]), None, "where nobody knows");
        assert_eq!(spread(&[1, 2, 3]).as_deref(), Some("blocks 1, 2 share the failure domain b"));
        assert!(spread(&[1, 2, 1]).unwrap().starts_with("blocks 0, 2 share the disk 0x"));
    }
}
