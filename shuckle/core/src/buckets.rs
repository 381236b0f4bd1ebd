//! Buckets as block services. A bucket keeps no state on a host, so several hosts may serve it. This is the
//! exception to RG-3.
//!
//! As for a disk, the map shows the address of one host that can reach the bucket. The other hosts are listed
//! separately.

use std::collections::BTreeMap;

use eggs_machine::Table;
use eggs_proto::limits::{CLASS_CLOUD, LEVEL_TIERS, STALE_AFTER};
use eggs_proto::tiers::{is_bucket, overlap};
use eggs_proto::{BlockServiceId, Time, pb};

use crate::health::Health;
use crate::machine::{RequestAbort, conflict};
use crate::{level, schema};

/// Maximum number of hosts listed for one bucket.
const HOSTS_MAX: usize = 256;

/// For each bucket, the addresses that report it, with the time of the last report and whether that host can
/// reach the bucket.
#[derive(Debug, Default)]
pub(crate) struct BucketHosts(BTreeMap<BlockServiceId, BTreeMap<String, (Time, bool)>>);

impl BucketHosts {
    fn beside(&self, id: BlockServiceId, listed: &str, now: Time) -> impl Iterator<Item = (&String, bool)> {
        let hosts = self.0.get(&id).into_iter().flatten();
        let others =
            hosts.filter(move |&(address, &(seen, _))| address != listed && Health::fresh(seen, now));
        others.map(|(address, &(_, works))| (address, works))
    }

    /// Returns the hosts other than `listed` that can reach the bucket.
    pub fn others(&self, id: BlockServiceId, listed: &str, now: Time) -> Vec<String> {
        self.beside(id, listed, now).filter(|(_, works)| *works).map(|(address, _)| address.clone()).collect()
    }

    pub fn forget(&mut self, id: BlockServiceId) {
        self.0.remove(&id);
    }
}

impl Health {
    /// Checks that a bucket is not served under two addresses (RG-3). A bucket may move to another address,
    /// but not while a host still serves it at the old one, because each copy would miss the writes to the
    /// other.
    pub(crate) fn one_bucket(
        &self,
        view: &dyn Table,
        row: &pb::BlockServiceRow,
        address: &str,
        report: &pb::BlockServiceReport,
        now: Time,
    ) -> Result<(), RequestAbort> {
        if row.path == report.path {
            return Ok(());
        }
        let unheard = (self.awaits_disk(row, now) && row.address != address).then_some(&row.address);
        match self
            .bucket_hosts
            .beside(BlockServiceId(report.id), address, now)
            .next()
            .map(|(host, _)| host)
            .or(unheard)
        {
            Some(host) => {
                Err(conflict(format!("{} is a copy of {}, which {host} serves", report.path, row.path))
                    .into())
            }
            None => admit(view, report),
        }
    }

    /// Records a host's report about a bucket. Returns whether the map should show this report.
    pub(crate) fn speaks_for_bucket(
        &mut self,
        address: &str,
        report: &pb::BlockServiceReport,
        now: Time,
    ) -> bool {
        let id = BlockServiceId(report.id);
        let works = report.problem.is_empty();
        let hosts = self.bucket_hosts.0.entry(id).or_default();
        hosts.retain(|other, (seen, _)| other != address && Health::fresh(*seen, now));
        if hosts.len() < HOSTS_MAX {
            hosts.insert(address.to_owned(), (now, works));
        }
        // Let another host take over before the bucket becomes stale.
        let is_followed = |last_seen| now.since(last_seen) > STALE_AFTER / 2;
        self.services.get(&id).is_none_or(|shown| {
            shown.address == address
                || is_followed(shown.last_seen)
                || works && !shown.report.problem.is_empty()
        })
    }
}

/// Refuses a new block service that conflicts with existing ones. Spans in a bucket have no parity, so a disk
/// must not share a bucket's storage class.
pub(crate) fn admit(view: &dyn Table, new: &pb::BlockServiceReport) -> Result<(), RequestAbort> {
    if new.storage_class != u32::from(CLASS_CLOUD) {
        return Ok(());
    }
    let is_new_bucket = is_bucket(new.storage_class, &new.path);
    if is_new_bucket {
        level::reached(view, LEVEL_TIERS, "buckets are")?;
        if let Some(export) = schema::exports(view)?.iter().find(|export| overlap(&export.bucket, &new.path))
        {
            return Err(conflict(format!("{} overlaps with the export of {}", new.path, export.path)).into());
        }
    }
    let is_other_kind = |row: &pb::BlockServiceRow| {
        row.storage_class == new.storage_class && is_bucket(row.storage_class, &row.path) != is_new_bucket
    };
    match schema::block_services(view)?.into_iter().find(|(_, row)| is_other_kind(row)) {
        Some((_, row)) => {
            let why =
                format!("{} and {} cannot both have the storage class {CLASS_CLOUD}", row.path, new.path);
            Err(conflict(why).into())
        }
        None => Ok(()),
    }
}
