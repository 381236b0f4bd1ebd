//! Decides which requests a block service accepts, and how blocks lie on disk. Pure: no IO, no clock, no randomness.
//!
//! Read [`identity`] (what makes a folder a disk), [`record`] (how a block lies in a segment), [`index`] (where each
//! block lies), [`journal`] (the same on disk) and [`recovery`] (how the contents of a disk are found when it is
//! opened). [`holes`] says how the space of an erased block is freed. Then read [`admission`] (which requests are accepted), and [`fence`] (which cluster may use a disk). A bucket
//! has [`bucket_identity`] and [`owner`].
//!
//! # Invariants
//! - **BL-1** A proof of a write leaves only after the block's bytes, the headers that lead to it and the name of its
//!   segment are durable. If the same certificate is presented again, the same proof is returned after the same checks.
//! - **BL-2** A block exists only if it is complete: its size and CRC are those of its certificate, or in a reserved place
//!   those that its writer has announced. An incomplete record is erased when its write ends, or when the disk is next opened.
//! - **BL-3** Nothing is written or erased without a certificate under the disk's own key.
//! - **BL-4** A block never changes: a write with the id of a stored block and another size or CRC is refused.
//! - **BL-5** A proof of erasure leaves only after the erasure is durable.
//! - **BL-6** A disk is formatted once, if its folder is empty and the cluster remembers no other disk there. A missing
//!   disk is lost until it returns with the same identity, or until people say that another disk should take its place.
//!   Its folder, identity and segment folder are never made again.
//! - **BL-7** A disk of another cluster or another format is refused and left as it is, unless a restored cluster lists it
//!   and takes it over. Only one process at a time uses a disk.
//! - **BL-8** A fetch returns the requested range after each of its pages was compared with the checksum from its
//!   write, and the CRC of what was read. Damaged bytes are an error, never data with a good CRC.
//! - **BL-9** A disk that fails, fills or hangs holds only its own share of the process: blocks in flight and their
//!   bytes are bounded for each disk and in total, and every queue and wait has a bound. At a start all disks are
//!   opened at once. The start continues without slow ones, which are not lost while they answer.
//! - **BL-10** The last bytes of a disk are reserved, and not for blocks: a write that needs them is refused before
//!   it begins, and one that finds the disk full leaves nothing behind.
//! - **BL-11** The segments alone show what a disk holds; the journal only makes this known sooner. While a block is
//!   moved, there is a complete and durable copy of it at every instant. Opening a disk removes a copy only after the
//!   remaining one is durable, and never because of a failed read.
//! - **BL-12** If the process lacks file descriptors or memory, that does not count as a fault of the disk: the
//!   caller must try again, and the state of the disk does not change.
//! - **BL-13** Of the copies of a cluster, only the one that a bucket names as its owner writes and erases there. If a write
//!   meets other bytes under the id of its block, the bucket has no owner until people decide.
//! - **BL-14** A prefix of a bucket is encrypted from its beginning or never. An encrypted one has no byte of a block or a backup in plain
//!   text, and a changed or swapped object there is corrupt. A host without its key serves nothing of it, and reports no damage.
//! - **BL-15** A disk's counter rises with the first heartbeat after a block was written or erased. It is durable before it is reported.
//!   It falls to 0 if the disk is opened with blocks missing or cut off.
//! - **BL-16** After a write has failed, the disk is reported as read-only until a trial write has succeeded.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
pub use fence::Owner;
pub use identity::{DISK_FORMAT, Identity, IdentityError};
pub use index::{Index, Location, Totals};
pub use record::{Extent, Record};

// The names of 0.2.0.
#[doc(hidden)]
pub use index::Location as Place;
