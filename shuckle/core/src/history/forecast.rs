//! Predicts when the disks will be full if they keep filling at the current rate.
//!
//! The growth rate is the slope of a least-squares line through the used bytes. It only counts if both halves
//! of the time window show it, so that one large copy is not mistaken for a trend. All disks count as one
//! pool, although one class may fill up earlier.

use eggs_proto::{flags, pb, policy};
use eggs_rules::hardware::{DiskPool, Hardware, LayoutShortage};

const DAY_SECONDS: f64 = 86_400.0;
/// Lengths of the time windows. Two weeks capture weekly writes, and two days capture a recent change in
/// usage. The faster growth rate is used.
const WINDOW_DAYS: [f64; 2] = [14.0, 2.0];
/// Minimum length of history needed for a forecast.
const HISTORY_DAYS_MIN: f64 = 1.0;
/// Each half of a window must grow at least this fast, as a fraction of the whole window's growth rate.
const HALF_GROWTH_MIN: f64 = 0.25;
/// Forecasts beyond this horizon count as steady, because disks are replaced sooner.
const FULL_IN_DAYS_MAX: f64 = 3650.0;

/// A data point: its time in days relative to the last sample (so not positive), and the used bytes.
type Point = (f64, f64);

/// Returns how much the used bytes can grow: what the policies of `/` can store, including its current
/// redundancy, plus the free space of other classes. Returns `None` if large files go to a bucket, or if too
/// few drives are alive for them.
pub(super) fn usable_bytes(map: &pb::ClusterMapReply) -> Option<u64> {
    let policies = policy::of_root(map);
    let storable = Hardware::of(map).storable(&policies)?;
    let (_, usual) = policy::longest_span(&policies)?;
    let layout = match storable.layout {
        Ok(layout) => layout,
        Err(LayoutShortage::Room(_)) => usual,
        Err(LayoutShortage::Drives { .. }) => return None,
    };
    let in_pool = storable.bytes.checked_div(layout.data.into())?.saturating_mul(layout.blocks().into());
    let fit = policy::fitting(&policies).map_or(pb::Fit::Exact, |fitting| fitting.fit());
    let pool = DiskPool::of(fit, usual.storage_class);
    let disks =
        map.block_services.iter().filter(|info| flags::writable(info.flags) && !flags::is_bucket(info.flags));
    let others = disks.filter(|info| !info.read_only && !pool.has(info.storage_class));
    Some(others.map(|info| info.available_bytes).fold(in_pool, u64::saturating_add))
}

/// Computes a forecast from `samples`, which must be sorted by time. Returns `None` if there are too few.
/// Available space beyond `usable_bytes` is ignored.
pub(super) fn forecast(samples: &[pb::Sample], usable_bytes: Option<u64>) -> Option<pb::Forecast> {
    let usages = || samples.iter().filter_map(|sample| Some((sample.start, sample.usage?)));
    let (end, last) = usages().next_back()?;
    let point = |(start, usage): (u64, pb::Usage)| {
        (-(end.saturating_sub(start) as f64) / 1e9 / DAY_SECONDS, usage.used_bytes as f64)
    };
    let points: Vec<Point> = usages().map(point).collect();
    let windows =
        WINDOW_DAYS.iter().filter_map(|days| growth(&points[points.partition_point(|p| p.0 < -days)..]));
    // On a tie, prefer the longer window.
    let (per_day, days) = windows.reduce(|best, other| if other.0 > best.0 { other } else { best })?;
    let steady = pb::Forecast { based_on_seconds: (days * DAY_SECONDS) as u64, ..Default::default() };
    let full_in_days = last.available_bytes.min(usable_bytes.unwrap_or(u64::MAX)) as f64 / per_day;
    if per_day < 1.0 || full_in_days > FULL_IN_DAYS_MAX {
        return Some(steady);
    }
    let full_in_seconds = (full_in_days * DAY_SECONDS) as u64;
    Some(pb::Forecast { bytes_per_day: per_day.round() as u64, full_in_seconds, ..steady })
}

/// Returns the growth in bytes per day, which is 0 if there is no trend, and the number of days that the
/// points span.
fn growth(points: &[Point]) -> Option<(f64, f64)> {
    let days = Some(-points.first()?.0).filter(|days| *days >= HISTORY_DAYS_MIN)?;
    let (early, late) = points.split_at(points.partition_point(|point| point.0 < -days / 2.0));
    let whole = slope(points)?;
    let slower_half = slope(early)?.min(slope(late)?);
    Some((if whole > 0.0 && slower_half >= whole * HALF_GROWTH_MIN { whole } else { 0.0 }, days))
}

/// Returns the least-squares slope, or `None` if there are fewer than two points.
fn slope(points: &[Point]) -> Option<f64> {
    let mean = |of: fn(&Point) -> f64| points.iter().map(of).sum::<f64>() / points.len() as f64;
    let mean_x = mean(|point| point.0);
    let mean_y = mean(|point| point.1);
    let variance: f64 = points.iter().map(|(x, _)| (x - mean_x) * (x - mean_x)).sum();
    let covariance: f64 = points.iter().map(|(x, y)| (x - mean_x) * (y - mean_y)).sum();
    (variance > 0.0).then(|| covariance / variance)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    /// Returns the days until 984 usable GB are used up, given hourly samples in GB. `Some(None)` means that
    /// usage is steady.
    fn days_left(hours: impl Iterator<Item = u64>, used: fn(u64) -> u64) -> Option<Option<u64>> {
        let sample = |hour: u64| {
            let usage =
                pb::Usage { used_bytes: used(hour) * GB, available_bytes: 2000 * GB, ..Default::default() };
            pb::Sample { start: hour * 3600 * GB, usage: Some(usage), ..Default::default() }
        };
        let found = forecast(&hours.map(sample).collect::<Vec<_>>(), Some(984 * GB))?;
        Some((found.bytes_per_day > 0).then(|| (found.full_in_seconds as f64 / DAY_SECONDS).round() as u64))
    }

    #[test]
    fn steady_growth_is_forecast_despite_gaps() {
        assert_eq!(days_left(0..744, |hour| hour), Some(Some(41)));
        assert_eq!(days_left(0..25, |hour| hour), Some(Some(41)));
        assert_eq!(days_left((0..744).filter(|hour| hour % 24 < 8), |hour| hour), Some(Some(41)));
        assert_eq!(days_left(0..744, |hour| hour.saturating_sub(690)), Some(Some(41)), "a new habit");
        assert_eq!(
            days_left(0..200, |hour| hour + 9000 * u64::from(hour > 9)),
            Some(Some(41)),
            "after an import"
        );
        let weekly = days_left(0..744, |hour| hour / 168 * 168);
        assert!(matches!(weekly, Some(Some(30..60))), "{weekly:?}");
    }

    #[test]
    fn space_that_no_stripe_can_use_is_ignored() {
        let disk = |id: u64| pb::BlockServiceInfo {
            id,
            storage_class: eggs_proto::limits::CLASS_FLASH.into(),
            available_bytes: if id == 1 { 100 * GB } else { GB },
            ..Default::default()
        };
        let map = |disks: u64| pb::ClusterMapReply {
            block_services: (1..=disks).map(disk).collect(),
            ..Default::default()
        };
        assert_eq!(usable_bytes(&map(6)), Some(6 * GB));
        assert_eq!(usable_bytes(&map(5)), None, "a map without layouts has an exact 4+2");
    }

    #[test]
    fn no_full_date_is_forecast_without_a_trend() {
        assert_eq!(days_left(0..0, |hour| hour), None);
        assert_eq!(days_left(0..24, |hour| hour), None, "less than a day");
        assert_eq!(days_left([0, 100].into_iter(), |hour| hour), None, "two points");
        assert_eq!(days_left(0..744, |_| 500), Some(None));
        assert_eq!(days_left(0..744, |hour| 1000 - hour), Some(None));
        assert_eq!(days_left(0..744, |hour| 500 * u64::from(hour > 730)), Some(None), "one copy");
    }
}
