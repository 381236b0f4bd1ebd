//! Reports a volume's usage, and whether pods can use it.

use std::path::Path;

use rustix::fs::{StatVfs, statvfs};
use tonic::Status;

use super::volume::{NodeVolume, obstacle};
use crate::pb;
use crate::pb::volume_usage::Unit;

const LOST: &str = "the mount was lost, because no mounter could take it over; delete the pod";

pub(super) async fn of(volume: &NodeVolume, place: &Path) -> Result<pb::NodeGetVolumeStatsResponse, Status> {
    let record =
        volume.record()?.filter(|record| record.staging == place || record.targets.contains_key(place));
    let record = record.ok_or_else(|| Status::not_found("the volume is not mounted there"))?;
    let space = match obstacle(&volume.exchange().await) {
        Some(obstacle) => Err(obstacle),
        None => volume.visit(|top| Ok(statvfs(top)?)).await.map_err(|error| error.to_string()),
    };
    let was_lost = record.targets.get(place).is_some_and(|target| target.was_lost);
    let problem = if was_lost { Some(LOST.to_owned()) } else { space.as_ref().err().cloned() };
    let abnormal = problem.is_some();
    let condition =
        pb::VolumeCondition { abnormal, message: problem.unwrap_or_else(|| "mounted".to_owned()) };
    // Always report some usage, because the kubelet discards a reply without it, including the volume
    // condition.
    let usage = space.map_or_else(|_| vec![usage(Unit::Bytes, 0, 0, 0)], |space| usages(&space));
    Ok(pb::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition) })
}

fn usages(space: &StatVfs) -> Vec<pb::VolumeUsage> {
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let mut all =
        vec![usage(Unit::Bytes, bytes(space.f_blocks), bytes(space.f_bfree), bytes(space.f_bavail))];
    // Files are counted only if there is a quota on their number.
    if space.f_files > 0 {
        all.push(usage(Unit::Inodes, space.f_files, space.f_ffree, space.f_ffree));
    }
    all
}

fn usage(unit: Unit, total: u64, free: u64, available: u64) -> pb::VolumeUsage {
    let [used, total, available] =
        [total.saturating_sub(free), total, available].map(|count| i64::try_from(count).unwrap_or(i64::MAX));
    pb::VolumeUsage { available, total, used, unit: unit.into() }
}
