//! The offsets at which programs resume a listing. An offset stands for the name before it, so names that are
//! created or removed in the meantime do not move it (MT-25).
//!
//! There are two kinds of offsets:
//!
//! - An *entry number* has this meaning only within one open directory. It is cheap, and fits the `telldir`
//!   of 32-bit programs.
//! - A *cookie* is a hash of the directory and the name, so it is valid in every handle and every mount
//!   process. An exported mount uses only cookies, because an NFS server opens the directory again for each
//!   page. Other mounts use a cookie if the entry's number is already taken by another name.

use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;
use eggs_proto::InodeId;

use crate::kept::BudgetedLruCache;

/// The bit that distinguishes a cookie from an entry number. The bit above it stays clear, because lseek(2)
/// rejects negative offsets.
const COOKIE_BIT: u64 = 1 << 62;
/// Memory budget for the names of recent cookies, which is enough for about 200,000 of them.
const COOKIES_BYTES_MAX: usize = 32 << 20;
/// Memory that a cookie takes in addition to its name.
const COOKIE_BYTES: usize = 160;
/// Memory budget for the numbered names of one open directory. Further entries get cookies.
const NUMBERED_BYTES_MAX: usize = 8 << 20;

pub(super) fn is_cookie(offset: u64) -> bool {
    offset >= COOKIE_BIT
}

/// Returns the cookie of a name. Only the cookies of listings that are in progress during an upgrade depend
/// on the hash function staying the same.
pub(super) fn cookie_of(directory: InodeId, name: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write_u64(directory.0);
    hasher.write(name);
    COOKIE_BIT | (hasher.finish() % COOKIE_BIT)
}

/// The names of the most recently used cookies. The name of any other cookie must be searched for in its
/// directory.
#[derive(Debug)]
pub(super) struct CookieNames(BudgetedLruCache<(InodeId, u64), Bytes>);

impl Default for CookieNames {
    fn default() -> CookieNames {
        CookieNames(BudgetedLruCache::new(COOKIES_BYTES_MAX))
    }
}

impl CookieNames {
    /// Remembers a name, and returns its cookie.
    pub fn issue(&mut self, directory: InodeId, name: &[u8]) -> u64 {
        let cookie = cookie_of(directory, name);
        // Copy the name, because the original would keep the buffer of its whole page in memory.
        self.0.insert((directory, cookie), Bytes::copy_from_slice(name), COOKIE_BYTES + name.len());
        cookie
    }

    pub fn name(&mut self, directory: InodeId, cookie: u64) -> Option<Bytes> {
        self.0.get(&(directory, cookie)).cloned()
    }
}

/// The names that the entry numbers of one open directory stand for.
#[derive(Debug, Default)]
pub(super) struct NumberedNames {
    /// The offset that the first element of `ends` belongs to.
    first: u64,
    /// For each offset, where its name ends in `bytes`. An offset that was skipped has an empty name.
    ends: Vec<usize>,
    bytes: Vec<u8>,
}

impl NumberedNames {
    pub fn name(&self, offset: u64) -> Option<&[u8]> {
        let at = usize::try_from(offset.checked_sub(self.first)?).ok()?;
        let end = *self.ends.get(at)?;
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before]);
        Some(&self.bytes[start..end]).filter(|name| !name.is_empty())
    }

    /// Makes an offset stand for a name. Returns false if the offset is taken by another name, or if the
    /// memory budget is used up.
    pub fn claim(&mut self, offset: u64, name: &[u8]) -> bool {
        if self.ends.is_empty() {
            self.first = offset;
        }
        let Some(at) = offset.checked_sub(self.first).and_then(|at| usize::try_from(at).ok()) else {
            return false;
        };
        if at < self.ends.len() {
            return self.name(offset) == Some(name);
        }
        if at.saturating_mul(size_of::<usize>()).saturating_add(self.bytes.len()) > NUMBERED_BYTES_MAX {
            return false;
        }
        self.ends.resize(at, self.bytes.len());
        self.bytes.extend_from_slice(name);
        self.ends.push(self.bytes.len());
        true
    }
}
