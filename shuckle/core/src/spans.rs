//! Adds up the span counts that the shard leaders report (RG-28).

use std::collections::BTreeMap;

use eggs_proto::{GroupId, ShardId, Time, pb, spread};

use crate::health::Health;
use crate::stores::Lead;

/// The span counts from the last heartbeat of a shard's leader.
#[derive(Debug, Clone)]
pub(crate) struct ReportedSpanCounts {
    counts: pb::SpanCounts,
    disks_hash: u64,
    /// The counts were read after this time, since a store builds a heartbeat only once the previous one was
    /// answered. This is zero for a new leader, which may not have applied all entries yet.
    after: Time,
}

impl ReportedSpanCounts {
    /// Extracts the counts from a leader's report. `before` is the group's previous report.
    pub(crate) fn of(led: &pb::LedGroup, before: Option<&Lead>) -> Option<ReportedSpanCounts> {
        let before = before.filter(|lead| lead.term == led.term && lead.applied_index <= led.applied_index);
        let after = before.map_or(Time::ZERO, |lead| lead.last_seen);
        Some(ReportedSpanCounts { counts: led.spans.clone()?, disks_hash: led.disks_hash, after })
    }
}

impl Health {
    /// Sums the counts of the shards in `groups`. `disks` are the disks in the map.
    pub(crate) fn spans(
        &self,
        groups: &[pb::GroupPlace],
        disks: &[pb::BlockServiceInfo],
        now: Time,
    ) -> pb::ClusterSpans {
        let disks_hash = spread::disks_hash(disks);
        let mut all = pb::ClusterSpans { counted_at: now.0, ..Default::default() };
        let (mut shapes, mut needed) = (BTreeMap::new(), BTreeMap::<u64, u64>::new());
        let mut root_policies = None;
        for shard in groups.iter().filter_map(|place| ShardId::try_from(place.group).ok()).map(GroupId::from)
        {
            let counted = self.last_lead(shard).and_then(|lead| lead.spans.as_ref());
            // Counts from a leader with an older map are not current: it may use different domains, and still
            // place blocks as if a host were offline.
            let after =
                counted.filter(|counted| counted.disks_hash == disks_hash).map(|counted| counted.after);
            let is_known = after.is_some() || counted.is_some_and(|counted| counted.counts.shapes.is_empty());
            all.shards_unknown += u32::from(!is_known || self.leader(shard, now).is_none());
            all.counted_at = all.counted_at.min(after.unwrap_or(Time::ZERO).0);
            let Some(counted) = counted else { continue };
            root_policies = root_policies.or_else(|| counted.counts.root_policies.clone());
            for count in &counted.counts.shapes {
                let Some(shape) = &count.shape else { continue };
                let pb::Shape { storage_class, data, parity, in_domains, on_disks, on_drives, fit, is_small } =
                    shape;
                let key = (storage_class, data, parity, in_domains, on_disks, on_drives, fit, is_small);
                let sum = shapes.entry(key).or_insert_with(|| pb::ShapeCount {
                    spans: 0,
                    files: 0,
                    ..count.clone()
                });
                sum.spans = sum.spans.saturating_add(count.spans);
                sum.files = sum.files.saturating_add(count.files);
            }
            for &pb::DomainFiles { domain, files } in &counted.counts.needed {
                let sum = needed.entry(domain).or_default();
                *sum = sum.saturating_add(files);
            }
        }
        let needed = needed.into_iter().map(|(domain, files)| pb::DomainFiles { domain, files }).collect();
        pb::ClusterSpans {
            counts: Some(pb::SpanCounts { shapes: shapes.into_values().collect(), needed, root_policies }),
            ..all
        }
    }
}
