//! The state of a cluster as data, computed from its map. The JSON of `eggsctl`, `/api/v1/…` and the dashboard are these types.
//!
//! [`Status`] and [`Repairs`] are documents of `eggsctl`, [`Summary`] and [`Maintenance`] of the HTTP API. Their parts are the same,
//! so some facts have two names. A type parameter stands for a field whose released values differ between the two.
//!
//! Ids are hexadecimal text, and times also come in milliseconds, because numbers of JavaScript end at 2^53. Ages are relative to the
//! time of the map, so the clock of the reader does not matter.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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

/// In nanoseconds.
const MILLISECOND: u64 = 1_000_000;

/// The milliseconds between a time and that of the map. `None` if the time is unset.
fn age(map: &pb::ClusterMapReply, time: u64) -> Option<u64> {
    (time != 0).then(|| map.now.saturating_sub(time) / MILLISECOND)
}

/// RFC 3339. `None` if the time is unset.
fn time_text(time: u64) -> Option<String> {
    (time != 0).then(|| humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(time)).to_string())
}
