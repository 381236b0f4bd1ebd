//! A shard leader's view of the cluster: where new blocks can go, the keys for certificates and proofs, and
//! the load of the other shards.

use std::collections::BTreeMap;

use eggs_proto::access::Role;
use eggs_proto::limits::GRACE;
use eggs_proto::room::FullHosts;
use eggs_proto::{BlockServiceId, ServiceError as _, ShardError, backups, balance, flags, mac, pb, spread};
use eggs_rules::hardware::{DiskPool, Hardware};

/// The free space that placement assumes for every bucket.
const BUCKET_FREE_BYTES: u64 = 1 << 50;

/// The parts of the cluster map that placement and signing need.
#[derive(Clone, Default)]
pub struct Cluster {
    pub(crate) services: BTreeMap<u64, BlockServiceEntry>,
    /// The block services that accept new blocks, by storage class.
    pub(crate) writable: BTreeMap<u32, Vec<Candidate>>,
    pub(crate) hardware: Hardware,
    /// The failure domains in the form that a shard stores. `domains_hash` is their digest.
    pub(crate) domains: pb::DiskDomains,
    pub(crate) domains_hash: u64,
    /// A hash of the disks on which new blocks can be placed. See [`spread::disks_hash`].
    pub disks_hash: u64,
    pub(crate) full: FullHosts,
    /// The feature level that all metadata daemons can apply, now and in the future.
    pub level: u32,
    /// Whether the cluster has quotas, in which case writes under a quota need quota credit.
    pub has_quotas: bool,
    pub has_object_locks: bool,
    is_read_only: bool,
    /// Initial history retention of the root directory, or 0 if unspecified.
    pub(crate) keep_ns: u64,
    /// The grace period, or 0 for the default.
    grace_ns: u64,
    /// The mean weight of all shards. See [`balance::mean`].
    pub(crate) mean_weight: u64,
}

#[derive(Clone)]
pub(crate) struct BlockServiceEntry {
    pub key: Option<mac::Key>,
    pub domain: Domain,
    /// Whether the service is lost or decommissioned, along with its blocks.
    pub gone: bool,
    pub is_bucket: bool,
}

/// A failure domain, identified by a number instead of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Domain(pub usize);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub id: BlockServiceId,
    pub domain: Domain,
    pub drive: u64,
    pub is_slow: bool,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
}

impl Cluster {
    /// Checks that a write is allowed. A read-only restore accepts only writes from readers and from its own
    /// daemons (BK-9).
    ///
    /// # Errors
    /// Returns `Unauthorized` for any other write.
    pub fn check_writable(&self, write: &pb::Write) -> Result<(), pb::Error> {
        let mut roles = write.ops.iter().filter_map(|op| op.op.as_ref()).map(|op| op.needs().role);
        if self.is_read_only && roles.any(|role| !matches!(role, Role::Reader | Role::Daemon)) {
            Err(pb::Error { message: backups::READ_ONLY.to_owned(), ..ShardError::Unauthorized.bare() })
        } else {
            Ok(())
        }
    }

    /// Builds the view from a map that was requested with keys. Services without a 32-byte key get no blocks.
    pub fn from_map(map: &pb::ClusterMapReply) -> Cluster {
        let domains = pb::DiskDomains::of(&map.block_services);
        let mut cluster = Cluster {
            domains_hash: domains.digest(),
            domains,
            hardware: Hardware::of(map),
            disks_hash: spread::disks_hash(&map.block_services),
            level: map.level,
            has_quotas: map.has_quotas,
            has_object_locks: map.has_object_locks,
            is_read_only: backups::is_read_only(map),
            keep_ns: map.keep_ns,
            grace_ns: map.grace_ns,
            mean_weight: balance::mean(map),
            full: FullHosts::from_map(map),
            ..Cluster::default()
        };
        let mut domains: BTreeMap<&str, Domain> = BTreeMap::new();
        for info in map.block_services.iter().filter(|info| info.id != 0) {
            let key: Option<mac::Key> = info.key[..].try_into().ok();
            let next = Domain(domains.len());
            let domain = *domains.entry(&info.failure_domain).or_insert(next);
            let gone = info.flags & (flags::DECOMMISSIONED | flags::LOST) != 0;
            let is_bucket = flags::is_bucket(info.flags);
            if cluster.services.insert(info.id, BlockServiceEntry { key, domain, gone, is_bucket }).is_some()
            {
                continue;
            }
            if key.is_some() && flags::writable(info.flags) && !info.read_only {
                cluster.writable.entry(info.storage_class).or_default().push(Candidate {
                    id: BlockServiceId(info.id),
                    domain,
                    drive: info.drive(),
                    is_slow: info.is_slow,
                    capacity_bytes: info.capacity_bytes,
                    available_bytes: if is_bucket { BUCKET_FREE_BYTES } else { info.available_bytes },
                });
            }
        }
        cluster
    }

    /// Returns the block services in a pool that accept new blocks.
    pub(crate) fn writable_in(&self, pool: DiskPool) -> impl Iterator<Item = &Candidate> {
        self.writable.iter().filter(move |(class, _)| pool.has(**class)).flat_map(|(_, services)| services)
    }

    /// Returns how long everything is retained after it is deleted. No cluster has a longer grace period than
    /// the default.
    pub(crate) fn grace_ns(&self) -> u64 {
        if self.grace_ns == 0 { GRACE.as_nanos() as u64 } else { self.grace_ns }
    }

    /// Returns whether a cluster map has been received yet.
    pub(crate) fn is_known(&self) -> bool {
        !self.services.is_empty()
    }

    /// Returns whether the service and all its blocks are permanently gone, or about to be. An unknown
    /// service counts as gone. It could be newer than this map, but the janitor has already ruled that out.
    pub(crate) fn is_gone(&self, service: BlockServiceId) -> bool {
        self.services.get(&service.0).is_none_or(|service| service.gone)
    }

    pub(crate) fn is_bucket(&self, service: BlockServiceId) -> bool {
        self.services.get(&service.0).is_some_and(|service| service.is_bucket)
    }

    /// Returns the secret of a block service, or `None` if the map does not have it.
    pub fn key(&self, service: BlockServiceId) -> Option<&mac::Key> {
        self.services.get(&service.0)?.key.as_ref()
    }
}

/// Omits the keys.
impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("services", &self.services.len())
            .field("writable", &self.writable)
            .finish()
    }
}
