//! Decides which requests a block service accepts, and how blocks are laid out on disk. This crate is pure:
//! it has no IO, no clock and no randomness.
//!
//! Start with [`identity`] (what makes a directory a disk), [`record`] (how a block is stored in a segment),
//! [`index`] (the location of each block), [`journal`] (the on-disk form of the index) and [`recovery`] (how
//! the contents of a disk are recovered when it is opened). [`holes`] describes how the space of an erased
//! block is freed. Then read [`admission`] (which requests are accepted), and [`fence`] (which cluster may
//! use a disk). For buckets, see [`bucket_identity`] and [`owner`].
//!
//! # Invariants
//! - **BL-1** A proof of a write is sent only after the block's bytes, the headers that lead to it and its
//!   segment's directory entry are durable. If the same certificate is presented again, the same proof is
//!   returned after the same checks.
//! - **BL-2** A block exists only if it is complete: its size and CRC match its certificate or, in a reserved
//!   place, the values that its writer announced. An incomplete record is erased when its write ends, or when
//!   the disk is next opened.
//! - **BL-3** Nothing is written or erased without a certificate under the disk's own key.
//! - **BL-4** A block never changes: a write with the id of a stored block and a different size or CRC is
//!   rejected.
//! - **BL-5** A proof of erasure is sent only after the erasure is durable.
//! - **BL-6** A disk is formatted once, if its directory is empty and the cluster remembers no other disk
//!   there. A missing disk is lost until it returns with the same identity, or until an administrator
//!   declares that another disk replaces it. Its directory, identity and segment directory are never
//!   recreated.
//! - **BL-7** A disk of another cluster or another format is rejected and left unchanged, unless a restored
//!   cluster lists it and takes it over. Only one process at a time uses a disk.
//! - **BL-8** A fetch returns the requested range after each of its pages was compared with the checksum from
//!   its write, and the CRC of what was read. Damaged bytes cause an error, and are never returned as data
//!   with a valid CRC.
//! - **BL-9** A disk that fails, fills or hangs ties up only its own share of the process's resources: blocks
//!   in flight and their bytes are bounded for each disk and in total, and every queue and wait is bounded.
//!   At startup all disks are opened concurrently. Startup continues without slow disks, which do not count
//!   as lost while they respond.
//! - **BL-10** The last bytes of a disk are a reserve that blocks may not use: a write that needs them is
//!   rejected before it begins, and a write that finds the disk full leaves nothing behind.
//! - **BL-11** The segments alone determine what a disk holds; the journal only speeds up recovery. While a
//!   block is moved, there is a complete and durable copy of it at every instant. Opening a disk removes a
//!   copy only after the remaining copy is durable, and never because of a failed read.
//! - **BL-12** If the process lacks file descriptors or memory, that does not count as a fault of the disk:
//!   the caller must try again, and the state of the disk does not change.
//! - **BL-13** Among the copies of a cluster, only the copy that a bucket names as its owner writes and
//!   erases there. If a write finds different bytes under the id of its block, the bucket has no owner until
//!   an administrator decides.
//! - **BL-14** A prefix of a bucket is either encrypted from its first use or never. An encrypted prefix has
//!   no byte of a block or a backup in plain text, and a changed or swapped object there is corrupt. A host
//!   without the key serves nothing from the prefix, and reports no damage.
//! - **BL-15** A disk's counter increases with the first heartbeat after a block was written or erased. It is
//!   durable before it is reported. It is reset to 0 if the disk is opened with missing or truncated blocks.
//! - **BL-16** After a write has failed, the disk is reported as read-only until a trial write has succeeded.
//! - **BL-17** A block that its host computes from a span is admitted and checked like a block that was sent.
//!   One disk holds up the other blocks of a streamed span for a bounded time, after which they continue
//!   without it.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod admission;
pub mod bucket_identity;
pub mod counter;
pub mod fence;
pub mod holes;
pub mod identity;
pub mod index;
pub mod journal;
pub mod latency;
pub mod owner;
pub mod record;
pub mod recovery;
pub mod write_health;

pub use admission::{Receiving, WriteAdmission};
pub use fence::DiskOwner;
pub use identity::{DISK_FORMAT, Identity, IdentityError};
pub use index::{Index, Location, Totals};
pub use record::{Extent, Record};

// The name that this type had in 0.2.0.
#[doc(hidden)]
pub use index::Location as Place;
