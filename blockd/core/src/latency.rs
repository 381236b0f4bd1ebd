//! How long a disk takes to write, so that the registry can compare it with others.
//!
//! Disks get different mixes of large and small blocks. So the time in which a disk was busy is divided by its work, in which a flush
//! counts as much as one MiB: both take about as long, on flash and on hard disks. The median leaves out a drive's spinning up.

use std::collections::VecDeque;
use std::time::Duration;

const SAMPLES_MAX: usize = 15;
const SAMPLES_MIN: usize = 5;
const MIB: u64 = 1 << 20;

#[derive(Debug, Default)]
pub struct WriteLatency {
    /// Since the last flush.
    busy: Duration,
    bytes: u64,
    /// In microseconds, one for each flush.
    samples: VecDeque<u32>,
}

impl WriteLatency {
    /// Adds a time in which at least one write or flush was under way.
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

    /// 0 until there have been a few flushes.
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
