//! Backups cost an idle cluster nothing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use eggs_daemon::clock::wall;
use eggs_proto::limits::SHARDS;
use eggs_tests::{TOO_LONG, Up, bytes, metric, scratch, until};
use serde_json::Value;

use super::{cut, disk};

/// More than two of the intervals at which a busy cluster makes backups.
const REST: Duration = Duration::from_secs(23);
const REPLICAS: u16 = 3;

/// The observable state that a backup round would change.
#[derive(Debug, Default, PartialEq)]
struct BackupActivity {
    files: BTreeMap<PathBuf, SystemTime>,
    log_reads: f64,
}

fn traces(up: &Up, places: &[Value]) -> BackupActivity {
    let entries =
        places.iter().filter_map(|place| disk(place).join("backup").read_dir().ok()).flatten().flatten();
    let files = entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.modified().ok()?)));
    let log_reads = metric(up.address(), "eggs_shard_request_seconds_count", "\"read_log\"");
    BackupActivity { files: files.collect(), log_reads }
}

#[test]
fn an_idle_cluster_writes_no_backups_and_its_groups_sleep() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--replicas", &REPLICAS.to_string()]);
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], &bytes(100_000, 1)).ok();
    ctl.back_up();

    // The janitor's work on that file may cause further backup rounds. If the rounds never stop, this wait
    // times out.
    let mut last = BackupActivity::default();
    let mut changed_at = Instant::now();
    until("the backups rest", TOO_LONG, || {
        let places = Some(ctl.backup_places()).filter(|places| places.len() == 3)?;
        let found = traces(&up, &places);
        if found != last {
            last = found;
            changed_at = Instant::now();
        }
        // A stalled janitor also writes nothing, but then the age of its backup locations grows.
        let is_current =
            |place: &Value| place["age_seconds"].as_u64().is_some_and(|age| age < REST.as_secs() / 2);
        (changed_at.elapsed() > REST && places.iter().all(is_current)).then_some(())
    });
    assert!(!last.files.is_empty() && last.log_reads > 0.0, "{last:?}");
    for (kind, groups) in [("kind=\"shard\"", SHARDS), ("kind=\"crossdir\"", 1)] {
        until("all groups sleep", TOO_LONG, || {
            let asleep = metric(up.address(), "eggs_consensus_groups_asleep", kind);
            (asleep as u16 == REPLICAS * groups).then_some(())
        });
    }

    let written_after = wall();
    ctl.run_with(["put", "-", "/g"], b"g").ok();
    until("all places get the change", TOO_LONG, || {
        (ctl.backup_places().iter().filter(|place| cut(place) > written_after).count() == 3).then_some(())
    });
    up.stop();
}
