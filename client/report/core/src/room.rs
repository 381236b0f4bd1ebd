//! How much more the cluster can store, and how.

use std::collections::BTreeSet;

use eggs_proto::hardware::{Hardware, Shortage, Storable};
use eggs_proto::policy::{self, layout_name};
use eggs_proto::{flags, pb, text};
use eggs_shuckle_core::targets::{self, ACCEPT_OFFER};
use serde::Serialize;

/// The room for large files by the policies of `/`. Sizes are as files are read, without redundancy.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CanStore {
    /// "1.2 TiB more, now as 4+2".
    pub text: String,
    pub bytes: u64,
    /// The same if the disks were empty.
    pub capacity_bytes: u64,
    /// That of the next large file. Null if there is no room for one.
    pub layout: Option<String>,
}

impl CanStore {
    /// `None` if large files go to a bucket.
    pub fn of(map: &pb::ClusterMapReply) -> Option<CanStore> {
        let storable =
            Storable::of_root(map).filter(|storable| storable.layout.is_ok() || !policy::root_spills(map))?;
        let layout = storable.layout.map(|layout| layout_name(layout.data, layout.parity));
        let more = text::size(storable.bytes);
        let text = match &layout {
            Ok(layout) => format!("{more} more, now as {layout}"),
            Err(Shortage::Room(_)) => format!("{more} more in small files: the cluster is full"),
            Err(Shortage::Drives { .. }) => "no large files: too few disks take blocks".to_owned(),
        };
        Some(CanStore {
            text,
            bytes: storable.bytes,
            capacity_bytes: storable.capacity_bytes,
            layout: layout.ok(),
        })
    }
}

/// For people: how large files without a policy `span` are stored while no drive is away. `None` without disks, and until all hosts are upgraded.
pub fn redundancy(map: &pb::ClusterMapReply) -> Option<String> {
    let layouts = map.layouts.as_ref()?;
    // The map has the layouts for the drives that are left after a write-off, and this is about the target.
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

/// For people: the additional redundancy that the drives would allow, its cost, and the command that adds it.
pub fn offered_redundancy(map: &pb::ClusterMapReply) -> Option<String> {
    let effect = targets::offer(map)?;
    Some(format!("`{ACCEPT_OFFER}` lets files survive the loss of {}; {}", effect.survived(), effect.cost()))
}

/// A sentence if too few disks are left for the exact spans on one that is being emptied.
/// The policies of `/` do not name those of earlier releases.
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
    (left < widest.data.saturating_add(widest.parity) as usize)
        .then(|| format!("Files stored as {layout} cannot leave it until you add a disk or restripe them."))
}
