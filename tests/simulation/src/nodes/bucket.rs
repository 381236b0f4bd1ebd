//! A bucket that acts as a block service. Several hosts serve it, and it loses no data when they crash.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use eggs_blockd_core::admission::admit_erase;
use eggs_blockd_core::{DiskOwner, Identity};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{BlockError, BlockId, mac, pb};

pub(crate) type SharedBucket = Rc<RefCell<Bucket>>;

pub(crate) struct Bucket {
    pub identity: Identity,
    pub owner: DiskOwner,
    pub objects: BTreeMap<BlockId, Bytes>,
    /// Every object that the bucket has ever stored.
    pub stored: BTreeSet<BlockId>,
    /// Every block for which the bucket received an erase certificate.
    pub erased: BTreeSet<BlockId>,
    pub is_away: bool,
}

impl Bucket {
    pub fn new(identity: Identity) -> SharedBucket {
        let identity =
            Identity { storage_class: CLASS_CLOUD, failure_domain: "cloud".to_owned(), ..identity };
        let (objects, stored, erased) = Default::default();
        let owner = DiskOwner::first(identity.cluster);
        Rc::new(RefCell::new(Bucket { identity, owner, objects, stored, erased, is_away: false }))
    }

    pub fn answers(&self) -> Result<(), BlockError> {
        if self.is_away { Err(BlockError::Busy) } else { Ok(()) }
    }

    pub fn put(&mut self, block: BlockId, bytes: Bytes) -> Result<(), BlockError> {
        self.answers()?;
        self.objects.insert(block, bytes);
        self.stored.insert(block);
        Ok(())
    }

    pub fn get(&self, block: BlockId) -> Result<Bytes, BlockError> {
        self.answers()?;
        self.objects.get(&block).cloned().ok_or(BlockError::UnknownBlock)
    }

    pub fn erase(&mut self, request: &pb::EraseBlock) -> Result<mac::Mac, BlockError> {
        self.answers()?;
        let proof = admit_erase(&self.identity, request)?;
        self.objects.remove(&BlockId(request.block));
        self.erased.insert(BlockId(request.block));
        Ok(proof)
    }

    pub fn report(&self) -> pb::BlockServiceReport {
        pb::BlockServiceReport {
            id: self.identity.service.0,
            key: Bytes::copy_from_slice(&self.identity.key),
            storage_class: self.identity.storage_class.into(),
            failure_domain: self.identity.failure_domain.clone(),
            path: "s3://bucket/prefix".to_owned(),
            problem: if self.is_away { "it does not answer".to_owned() } else { String::new() },
            ..Default::default()
        }
    }
}
