//! Reports how much more the cluster can store, and with which redundancy.

use std::collections::BTreeSet;

use eggs_proto::policy::{self, layout_name};
use eggs_proto::{flags, pb, text};
use eggs_rules::hardware::{Hardware, LayoutShortage, Storable};
use eggs_shuckle_core::targets::{self, ACCEPT_OFFER};
use serde::Serialize;

/// The free space for large files under the policies of `/`. Sizes are logical file sizes, without
/// redundancy.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CanStore {
    /// A human-readable summary, as in "1.2 TiB more, now as 4+2".
    pub text: String,
    pub bytes: u64,
    /// The value that `bytes` would have if the disks were empty.
    pub capacity_bytes: u64,
    /// The layout that the next large file would get, or null if there is no space for a large file.
    pub layout: Option<String>,
}

impl CanStore {
    /// Computes the free space from the cluster map. Returns `None` if large files go to a bucket.
    pub fn of(map: &pb::ClusterMapReply) -> Option<CanStore> {
        let storable =
            Storable::of_root(map).filter(|storable| storable.layout.is_ok() || !policy::root_spills(map))?;
        let layout = storable.layout.map(|layout| layout_name(layout.data, layout.parity));
        let more = text::size(storable.bytes);
        let text = match &layout {
            Ok(layout) => format!("{more} more, now as {layout}"),
            Err(LayoutShortage::Room(_)) => format!("{more} more in small files: the cluster is full"),
            Err(LayoutShortage::Drives { .. }) => "no large files: too few disks accept blocks".to_owned(),
        };
        Some(CanStore {
            text,
            bytes: storable.bytes,
            capacity_bytes: storable.capacity_bytes,
            layout: layout.ok(),
        })
    }
}

/// Describes how large files without a `span` policy are stored while all drives are online. Returns `None`
/// if there are no disks, and until all hosts are upgraded.
pub fn redundancy(map: &pb::ClusterMapReply) -> Option<String> {
    let layouts = map.layouts.as_ref()?;
    // The layouts in the cluster map are for the drives that remain after lost ones were written off. This
    // text describes the intended redundancy, so count written-off drives too.
    let mut intended = pb::ClusterMapReply { layouts: map.layouts.clone(), ..Default::default() };
    intended.block_services.clone_from(&map.block_services);
    for disk in intended.block_services.iter_mut().filter(|disk| flags::is_written_off(disk.flags)) {
        disk.flags &= !(flags::DECOMMISSIONED | flags::WRITTEN_OFF);
    }
    let hardware = Hardware::of(&intended);
    let pb::SpanLayout { data, parity, .. } = hardware.layouts().any_class?.large?;
    let drives = hardware.drives(hardware.default_pool());
    let stored = match parity {
        0 => "files have one copy".to_owned(),
        _ => format!("files survive the loss of {parity}, large ones as {}", layout_name(data, parity)),
    };
    let chosen = layouts.losses.map(|losses| format!(" (set-losses {losses})")).unwrap_or_default();
    let devices = map
        .block_services
        .iter()
        .map(|disk| disk.device)
        .filter(|&device| device != 0)
        .collect::<BTreeSet<_>>();
    let is_all_known = map.block_services.iter().all(|disk| disk.device != 0 || flags::is_bucket(disk.flags));
    let several = if devices.len() == 1 && is_all_known { "directories on one device" } else { "drives" };
    Some(format!("{}: by default, {stored}{chosen}", text::count(drives.into(), "drive", several)))
}

/// Describes the additional redundancy that the drives would allow, its cost, and the command that adds it.
pub fn offered_redundancy(map: &pb::ClusterMapReply) -> Option<String> {
    let effect = targets::offer(map)?;
    Some(format!("`{ACCEPT_OFFER}` lets files survive the loss of {}; {}", effect.survived(), effect.cost()))
}

/// Returns a warning if `disk` is being emptied and too few disks remain for its spans that have a fixed
/// layout rather than an automatically chosen one. The span counts are used because the policies of `/` do
/// not name the layouts of earlier releases.
pub fn stranded_files(after: &pb::ClusterMapReply, disk: &pb::BlockServiceInfo) -> Option<String> {
    if after.layouts.is_none() || disk.blocks == 0 || flags::is_bucket(disk.flags) {
        return None;
    }
    let counts = after.spans.as_ref()?.counts.as_ref()?;
    let shapes =
        counts.shapes.iter().filter(|count| count.spans > 0).filter_map(|count| count.shape.as_ref());
    let exact = shapes.filter(|shape| !shape.is_fitted() && shape.storage_class == disk.storage_class);
    let widest = exact.max_by_key(|shape| shape.data.saturating_add(shape.parity))?;
    let of_class = after.block_services.iter().filter(|other| other.storage_class == disk.storage_class);
    let left = of_class.filter(|other| flags::writable(other.flags) && !other.read_only).count();
    let layout = layout_name(widest.data, widest.parity);
    (left < widest.data.saturating_add(widest.parity) as usize).then(|| {
        format!("Files stored as {layout} cannot be moved off it until you add a disk or restripe them.")
    })
}
