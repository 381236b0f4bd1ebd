//! The metrics of the block services. They are updated only once per block, because each update looks up its
//! labels.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use eggs_daemon::meter::Count;
use eggs_proto::{BlockServiceId, pb};
use metrics::{counter, gauge, histogram};

use crate::disk::Refusal;
use crate::store::Counters;

/// Records the latency and any error of a completed request. `name` is the operation.
pub fn done(name: &'static str, begun: Instant, refusal: Option<&Refusal>) {
    histogram!("eggs_block_seconds", "operation" => name).record(begun.elapsed().as_secs_f64());
    if let Some(refusal) = refusal {
        refused(name, refusal);
    }
}

/// Counts an error of the operation `name`.
pub fn refused(name: &'static str, refusal: &Refusal) {
    // The names of the variants are few and fixed, so they can be a label.
    counter!("eggs_block_errors_total", "operation" => name, "error" => format!("{:?}", refusal.code))
        .increment(1);
}

pub fn written(total: &Count, service: BlockServiceId, blocks: u64, bytes: u64) {
    total.add(bytes);
    let disk = service.to_string();
    counter!("eggs_blocks_written_total", "disk" => disk.clone()).increment(blocks);
    counter!("eggs_block_written_bytes_total", "disk" => disk).increment(bytes);
}

pub fn read(total: &Count, service: BlockServiceId, blocks: u64, bytes: u64) {
    total.add(bytes);
    let disk = service.to_string();
    counter!("eggs_block_fetches_total", "disk" => disk.clone()).increment(blocks);
    counter!("eggs_block_read_bytes_total", "disk" => disk).increment(bytes);
}

/// Adds the activity that the disk's store has counted since the last call to the metrics. Called with every
/// heartbeat. The counters of a reopened disk restart from 0.
pub fn store(service: BlockServiceId, counters: &Counters, segments: u64) {
    let disk = service.to_string();
    let new = |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed);
    counter!("eggs_disk_syncs_total", "disk" => disk.clone()).increment(new(&counters.syncs));
    counter!("eggs_disk_sync_waiters_total", "disk" => disk.clone()).increment(new(&counters.sync_waiters));
    counter!("eggs_disk_batched_blocks_total", "disk" => disk.clone()).increment(new(&counters.whole_blocks));
    counter!("eggs_disk_batches_total", "disk" => disk.clone()).increment(new(&counters.whole_writes));
    counter!("eggs_disk_compacted_bytes_total", "disk" => disk.clone())
        .increment(new(&counters.compacted_bytes));
    counter!("eggs_disk_compacted_segments_total", "disk" => disk.clone())
        .increment(new(&counters.compacted_segments));
    gauge!("eggs_disk_segments", "disk" => disk).set(segments as f64);
}

/// Updates the metrics of a disk from its report. Called with every heartbeat.
pub fn disk(report: &pb::BlockServiceReport) {
    let disk = BlockServiceId(report.id).to_string();
    gauge!("eggs_disk_capacity_bytes", "disk" => disk.clone()).set(report.capacity_bytes as f64);
    gauge!("eggs_disk_available_bytes", "disk" => disk.clone()).set(report.available_bytes as f64);
    gauge!("eggs_disk_used_bytes", "disk" => disk.clone()).set(report.used_bytes as f64);
    gauge!("eggs_disk_blocks", "disk" => disk.clone()).set(report.blocks as f64);
    counter!("eggs_disk_io_errors_total", "disk" => disk.clone()).absolute(report.io_errors);
    gauge!("eggs_disk_write_seconds", "disk" => disk.clone()).set(f64::from(report.write_micros) / 1e6);
    gauge!("eggs_disk_dead_bytes", "disk" => disk.clone()).set(report.dead_bytes as f64);
    gauge!("eggs_disk_read_only", "disk" => disk.clone()).set(f64::from(u8::from(report.read_only)));
    gauge!("eggs_disk_lost", "disk" => disk).set(if report.problem.is_empty() { 0.0 } else { 1.0 });
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn counters_continue_after_disk_is_reopened() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let id = BlockServiceId(7);
        metrics::with_local_recorder(&recorder, || {
            for syncs in [50, 3] {
                let counters = Counters::default();
                for _ in 0..2 {
                    counters.syncs.fetch_add(syncs, Ordering::Relaxed);
                    store(id, &counters, 1);
                }
            }
        });
        let page = recorder.handle().render();
        let expected = format!("eggs_disk_syncs_total{{disk=\"{id}\"}} 106");
        assert!(page.lines().any(|line| line == expected), "{page}");
    }
}
