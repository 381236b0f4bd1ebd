//! Flags of a block service.

/// The block service must not be read from.
pub const NO_READ: u32 = 1;
/// The block service gets no new blocks.
pub const NO_WRITE: u32 = 2;
/// The block service must be emptied and removed.
pub const DECOMMISSIONED: u32 = 4;
/// The block service has not sent a heartbeat recently. Derived by the registry, and never set by an admin.
pub const STALE: u32 = 8;
/// The host reports that the disk is missing or failing. Derived by the registry.
pub const LOST: u32 = 16;
/// The block service is a cloud bucket. Derived by the registry. A bucket has no capacity, and is never
/// `LOST`.
pub const BUCKET: u32 = 32;
/// `DECOMMISSIONED` was set by the janitor rather than by an admin. Both flags are cleared when the disk
/// works again.
pub const WRITTEN_OFF: u32 = 64;

/// The flags that an admin may set and clear.
pub const SETTABLE: u32 = NO_READ | NO_WRITE | DECOMMISSIONED;

/// Returns whether new blocks may be placed on a block service with these flags.
pub fn writable(flags: u32) -> bool {
    flags & (NO_WRITE | DECOMMISSIONED | STALE | LOST) == 0
}

/// Returns whether it is worth trying to read from a block service with these flags.
pub fn readable(flags: u32) -> bool {
    flags & (NO_READ | STALE | LOST) == 0
}

pub fn is_written_off(flags: u32) -> bool {
    flags & WRITTEN_OFF != 0
}

/// Returns whether the disk counts towards the redundancy target, which means that no admin has drained or
/// removed it.
pub fn is_intended(flags: u32) -> bool {
    flags & DECOMMISSIONED == 0 || is_written_off(flags)
}

/// Returns `flags` after an admin has set and cleared some. An admin's decision about `DECOMMISSIONED`
/// overrides the janitor's write-off.
pub fn changed(flags: u32, set: u32, clear: u32) -> u32 {
    let overruled = if (set | clear) & DECOMMISSIONED == 0 { 0 } else { WRITTEN_OFF };
    (flags | set) & !(clear | overruled)
}

pub fn is_bucket(flags: u32) -> bool {
    flags & BUCKET != 0
}

/// Returns the names of the flags that are set, as shown to and typed by users.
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
