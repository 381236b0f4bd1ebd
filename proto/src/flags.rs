//! Flags of a block service.

/// No reads from it.
pub const NO_READ: u32 = 1;
/// No new blocks on it.
pub const NO_WRITE: u32 = 2;
/// To be emptied and taken away.
pub const DECOMMISSIONED: u32 = 4;
/// Not heard of lately (derived, never set by people).
pub const STALE: u32 = 8;
/// Its host says the disk is gone or failing (derived).
pub const LOST: u32 = 16;
/// It is a bucket (derived). A bucket has no capacity, and is never LOST.
pub const BUCKET: u32 = 32;
/// The janitor has set DECOMMISSIONED, and no admin. Both flags are cleared when the disk works again.
pub const WRITTEN_OFF: u32 = 64;

/// What people may set and clear.
pub const SETTABLE: u32 = NO_READ | NO_WRITE | DECOMMISSIONED;

/// New blocks may go there.
pub fn writable(flags: u32) -> bool {
    flags & (NO_WRITE | DECOMMISSIONED | STALE | LOST) == 0
}

/// Worth asking for a block.
pub fn readable(flags: u32) -> bool {
    flags & (NO_READ | STALE | LOST) == 0
}

pub fn is_written_off(flags: u32) -> bool {
    flags & WRITTEN_OFF != 0
}

/// Whether the disk counts for the redundancy target: no admin has drained or removed it.
pub fn is_intended(flags: u32) -> bool {
    flags & DECOMMISSIONED == 0 || is_written_off(flags)
}

/// The flags after an admin has set and cleared some. A decision about DECOMMISSIONED replaces the janitor's.
pub fn changed(flags: u32, set: u32, clear: u32) -> u32 {
    let overruled = if (set | clear) & DECOMMISSIONED == 0 { 0 } else { WRITTEN_OFF };
    (flags | set) & !(clear | overruled)
}

pub fn is_bucket(flags: u32) -> bool {
    flags & BUCKET != 0
}

/// Names of the flags set, as people read and type them.
pub fn names(flags: u32) -> Vec<&'static str> {
    [
        (NO_READ, "NO_READ"),
        (NO_WRITE, "NO_WRITE"),
        (DECOMMISSIONED, "DECOMMISSIONED"),
        (STALE, "STALE"),
        (LOST, "LOST"),
        (BUCKET, "BUCKET"),
        (WRITTEN_OFF, "WRITTEN_OFF"),
    ]
    .into_iter()
    .filter_map(|(bit, name)| (flags & bit != 0).then_some(name))
    .collect()
}
