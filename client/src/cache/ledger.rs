//! The ledger is the only record that a cache's programs share. It holds the cache's settings and its size in
//! bytes (`docs/internals/formats.md`).
//!
//! The ledger is never synced. If it is damaged, the cache counts as absent until a program that may create a
//! cache rewrites the ledger and recounts the files.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, BufMut as _};
use eggs_client_core::cache::SCAN_WITHIN;

use super::CacheSettings;

const MAGIC: [u8; 8] = *b"eggscac1";
pub(super) const BYTES: usize = MAGIC.len() + 6 * 8 + 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ledger {
    pub size: u64,
    pub ttl: Duration,
    pub flash: bool,
    pub used: u64,
    /// When the files were last counted, or the Unix epoch if they never were.
    pub pruned_at: SystemTime,
    /// When the most recently used of the evicted files was last used.
    pub evicted_to: SystemTime,
}

impl Default for Ledger {
    fn default() -> Ledger {
        let size = 10 << 30;
        let ttl = Duration::from_secs(7 * 24 * 3600);
        Ledger { size, ttl, flash: false, used: 0, pruned_at: UNIX_EPOCH, evicted_to: UNIX_EPOCH }
    }
}

impl Ledger {
    pub fn set(&mut self, CacheSettings { size, ttl, flash }: CacheSettings) {
        self.size = size.unwrap_or(self.size);
        self.ttl = ttl.unwrap_or(self.ttl);
        self.flash = flash.unwrap_or(self.flash);
    }

    /// Returns a ledger with the same settings, for files that have not been counted yet.
    pub fn uncounted(&self) -> Ledger {
        Ledger { size: self.size, ttl: self.ttl, flash: self.flash, ..Ledger::default() }
    }

    pub fn is_counted(&self) -> bool {
        self.pruned_at != UNIX_EPOCH
    }

    /// Returns whether a scan of more data than fits is passing through the cache: the cache is nearly full,
    /// and has had to evict recently used contents.
    pub fn is_scanned(&self, capacity: u64) -> bool {
        self.used > capacity - capacity / 8 && self.evicted_to.elapsed().is_ok_and(|age| age < SCAN_WITHIN)
    }

    pub fn encode(&self) -> Vec<u8> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let time = |time: SystemTime| millis(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        let Ledger { size, ttl, flash, used, pruned_at, evicted_to } = *self;
        let mut bytes = MAGIC.to_vec();
        for field in [size, millis(ttl), flash.into(), used, time(pruned_at), time(evicted_to)] {
            bytes.put_u64_le(field);
        }
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Ledger> {
        let (record, crc) = <&[u8; BYTES]>::try_from(bytes).ok()?.split_last_chunk()?;
        let mut fields =
            record.strip_prefix(&MAGIC).filter(|_| crc32fast::hash(record).to_le_bytes() == *crc)?;
        let [size, ttl, flash, used, pruned_at, evicted_to] = [(); 6].map(|()| fields.get_u64_le());
        let time = |millis| UNIX_EPOCH.checked_add(Duration::from_millis(millis));
        let ttl = Duration::from_millis(ttl);
        let pruned_at = time(pruned_at)?;
        let evicted_to = time(evicted_to)?;
        Some(Ledger { size, ttl, flash: flash != 0, used, pruned_at, evicted_to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_ledger_is_rejected() {
        let pruned_at = UNIX_EPOCH + Duration::from_secs(9);
        let ledger = Ledger { flash: true, used: 77, pruned_at, ..Ledger::default() };
        assert_eq!(Ledger::decode(&ledger.encode()), Some(ledger));
        for at in 0..BYTES {
            let mut bytes = ledger.encode();
            assert_eq!(Ledger::decode(&bytes[..at]), None);
            bytes[at] ^= 1;
            assert_eq!(Ledger::decode(&bytes), None, "{at}");
        }
    }
}
