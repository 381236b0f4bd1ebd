//! The state of a cluster as data, computed from its map. These types define the JSON of `eggsctl`,
//! `/api/v1/…` and the dashboard.
//!
//! [`Status`] and [`Repairs`] are documents of `eggsctl`, and [`Summary`] and [`Maintenance`] are documents
//! of the HTTP API. They share their parts, so some values appear under two names. A type parameter marks a
//! field whose released values differ between `eggsctl` and the API.
//!
//! Ids are hexadecimal text, and times are also given in milliseconds, because JavaScript numbers are exact
//! only up to 2^53. Ages are relative to the time of the map, so the reader's clock does not matter.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod backups;
mod disks;
mod groups;
mod hosts;
mod maintenance;
mod mounts;
mod replicas;
mod room;
mod safety;
mod status;
pub mod stopping;
mod summary;
pub mod view;

use std::time::{Duration, UNIX_EPOCH};

use eggs_proto::pb;
pub use eggs_shuckle_core::{Kind, State};

pub use self::{
    backups::*, disks::*, groups::*, hosts::*, maintenance::*, mounts::*, replicas::*, room::*, safety::*,
    status::*, summary::*,
};

/// One millisecond in nanoseconds.
const MILLISECOND: u64 = 1_000_000;

/// Returns the milliseconds from `time` to the timestamp of the cluster map, or `None` if `time` is unset.
fn age(map: &pb::ClusterMapReply, time: u64) -> Option<u64> {
    (time != 0).then(|| map.now.saturating_sub(time) / MILLISECOND)
}

/// Formats `time` as RFC 3339. Returns `None` if the time is unset.
fn time_text(time: u64) -> Option<String> {
    (time != 0).then(|| humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(time)).to_string())
}
