//! Measures a disk's write latency, so that the registry can compare disks.
//!
//! Disks get different mixes of large and small blocks. The disk's busy time is therefore divided by its
//! work, where a flush counts as one MiB: both take about equally long, on flash and on hard disks. Using the
//! median excludes the time that a drive needs to spin up.

use std::collections::VecDeque;
use std::time::Duration;

const SAMPLES_MAX: usize = 15;
const SAMPLES_MIN: usize = 5;
const MIB: u64 = 1 << 20;

#[derive(Debug, Default)]
pub struct WriteLatency {
    /// Busy time since the last flush.
    busy: Duration,
    bytes: u64,
    /// Recent latency samples in microseconds, one for each flush.
    samples: VecDeque<u32>,
}

impl WriteLatency {
    /// Adds a period during which at least one write or flush was in progress.
    pub fn was_busy(&mut self, time: Duration) {
        self.busy += time;
    }

    pub fn wrote(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub fn flushed(&mut self) {
        let work = u128::from(std::mem::take(&mut self.bytes) + MIB);
        let micros = std::mem::take(&mut self.busy).as_micros() * u128::from(MIB) / work;
        self.samples.push_front(u32::try_from(micros).unwrap_or(u32::MAX).max(1));
        self.samples.truncate(SAMPLES_MAX);
    }

    /// Returns the median latency in microseconds, or 0 until there have been `SAMPLES_MIN` flushes.
    pub fn micros(&self) -> u32 {
        let mut samples = Vec::from(self.samples.clone());
        samples.sort_unstable();
        if samples.len() < SAMPLES_MIN { 0 } else { samples[samples.len() / 2] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_blocks_and_one_long_wait_do_not_make_a_disk_slow() {
        let mut latency = WriteLatency::default();
        let mut write = |millis, bytes| {
            latency.was_busy(Duration::from_millis(millis));
            latency.wrote(bytes);
            latency.flushed();
            latency.micros()
        };
        assert_eq!(write(9000, 0), 0);
        assert_eq!((0..4).map(|_| write(160, 15 * MIB)).max(), Some(10_000));
        assert_eq!((0..8).map(|_| write(160, 0)).max(), Some(160_000));
    }
}
