//! The metadata of one shard, as a deterministic state machine.
//!
//! Suggested reading order: [`schema`] (what is stored under which key), [`machine`] (applies commands and
//! produces replies), `ops/` (one file per operation), [`prepare`] (the leader's choices before it logs a
//! command), [`read`], [`list`] and [`mod@walk`] (read-only requests), [`read_mode`] (which replica answers
//! reads, and when), [`check`] (fsck), [`level`] (features that wait until all hosts are upgraded),
//! [`shapes`] (how spans are spread).
//!
//! The following invariants are cited by [`check`] and the tests. `check` verifies LN-1 to LN-3, SH-1 to
//! SH-10, SH-19, SH-20, SH-22, SH-24, SH-29 and SH-35 against the rows. The others describe state
//! transitions and are enforced by the tests.
//!
//! - **LN-1** Each piece lies within its file's own spans, lies within a published file that has a loan
//!   (shared reference) for it, or consists of zeros. A file with loans is not purged, but is kept without a
//!   name. The same applies to every file with contents while its shard may have lost loans.
//! - **LN-2** A loan is returned only after its borrower has expired, has been purged, or has been published
//!   without pieces of the lender. Until then, a file on the borrower's shard lists the loan. Only a late
//!   `Lend` leaves a loan that nothing lists, and fsck returns such loans.
//! - **LN-3** The pieces of a file cover it, and their combined CRC equals the file's CRC. Lenders are
//!   published before their borrowers and a published file gets no new pieces, so borrowing cannot form a
//!   cycle.
//! - **SH-1** Every row has a known tag, a well-formed key and a value that decodes.
//! - **SH-2** The directory of every edge, living or dead, exists on this shard. Removed directories still
//!   exist.
//! - **SH-3** The target of a living edge, or of a dead edge that owns it, exists if its inode belongs to
//!   this shard. A living edge never points to a pending file.
//! - **SH-4** A removed directory has no living edges. The root is never removed and owns itself.
//! - **SH-5** The intervals `[created_at, died_at)` of one name do not overlap, and the living one comes
//!   last. An interval can be empty only from level 3 on, if a single command both published and unlinked the
//!   file.
//! - **SH-6** A file is either published (F) or pending (E), never both. Every span belongs to such a file.
//! - **SH-7** The spans of a file start at 0, have no gaps, and add up to the file's size and CRC. A file
//!   with pieces has a second size and CRC for its spans. The pending span of a pending file starts at the
//!   file's size. For a file that holds block copies, the pending span contains only those copies. An expired
//!   file lists the blocks that have not been erased yet.
//! - **SH-8** For every block service and file, B holds the number of the file's span blocks, or deferred
//!   objects, on that service.
//! - **SH-9** Inodes and blocks created by this shard have ids below its counters. No timestamp in the shard
//!   is later than its clock.
//! - **SH-10** A lock on an edge or a directory belongs to a transaction whose locking step is recorded as
//!   done. Operations that a shard performs alone respect every lock and leave no locks behind.
//! - **SH-11** A refused operation changes nothing. A refused coordinator step records the refusal and
//!   changes nothing else.
//! - **SH-12** History does not change: reading a directory at a given instant always returns the same
//!   entries, except for names that have since been purged or collected. A group at level 2 refuses reads
//!   from which such names may be missing.
//! - **SH-13** A coordinator step runs once. A retry gets the original reply, or is refused once the
//!   transaction has been forgotten everywhere.
//! - **SH-14** A span becomes part of a file only with proofs for exactly its blocks.
//! - **SH-15** No command, read or listing makes the machine panic or fail, whatever bytes it contains. A
//!   level that the program does not support stops the machine before it applies anything.
//! - **SH-16** Exactly one of the edges that point or pointed to an inode owns it: the living edge, or the
//!   dead edge marked as the owner. While a coordinator transaction changes the owner, either that edge is
//!   locked or the transaction is unfinished.
//! - **SH-17** Permission to erase is given only for the blocks of expired eden files. A block that such a
//!   file lists never becomes part of a file again, and stays listed until its erasure is proven or its block
//!   service is permanently gone. From level 4 on, such a file records when it expired, and a listing with a
//!   horizon gives no permission for files that expired later (BK-2).
//! - **SH-18** The contents of a published file never change. Its blocks can be replaced, either by proven
//!   copies of the existing blocks, or all together by spans with the same size and CRC. The old blocks are
//!   listed as garbage in the same step.
//! - **SH-19** The blocks of a span are on different block services.
//! - **SH-20** The A table holds former attributes of this shard's inodes, at most 16 per inode. From level 4
//!   on, earlier ones are archived in `a`, and are kept while an existing or future snapshot could need them
//!   (GC-5). Every `x` and `g` row has its `a` row.
//! - **SH-21** A group's behaviour depends only on its rows. Below level 2, a command has the same effects
//!   and rows as in 0.1.0, and below level 3 the same as in 0.2.0. Only an entry in the group's own log
//!   raises the level.
//! - **SH-22** G lists every directory that has a collector visit scheduled, exactly once. K holds the
//!   instants of snapshots that precede the last death removed from the directory.
//! - **SH-23** A placeholder is a living edge to an empty or scratch file on its own shard. It is not visible
//!   at any past instant, is never marked as thinned, and leaves no dead edge. Its file is deleted in the
//!   step that replaces or unlinks it.
//! - **SH-24** N counts the spans of all published or actively written files that counting has reached. It
//!   groups them by their shapes under the failure domains in W, and by the domains that they cannot afford
//!   to lose. U has the same counts per file, except for spans that are neither under-spread nor fitted and
//!   narrow. P lists only directories with a policy of their own, and lists all such directories that
//!   counting has reached.
//! - **SH-25** A leader reports counts only if they include all files and use the failure domains of its map.
//! - **SH-26** From level 3 on, a shard collects a directory and the dead edge that owns it without the
//!   coordinator, provided that the directory is removed, has no dead entries, and neither it nor the edge is
//!   locked.
//! - **SH-27** A reserved block placement is listed as garbage of its eden file until LinkEden makes it a
//!   block of a span. That requires a proof of the block's size and CRC, and a disk that the leader would
//!   still choose. Placements are never reserved in buckets.
//! - **SH-28** From level 4 on, a large directory has an index. Each entry that was created or has died since
//!   the index began has a `b` or `d` row, and each such row has an entry.
//! - **SH-29** From level 4 on, an entry can have a version state, but only if it owns a regular file. A
//!   living entry is neither a delete marker nor dropped. A marker owns an empty file on its shard. It is not
//!   visible at any instant, is listed only on request, and is never undeleted.
//! - **SH-30** A marker is added only to a key without an object. DropVersion changes no past instant. It
//!   leaves a key without an object, or revives a version, only if its writer has seen every death of the
//!   key.
//! - **SH-31** An entry with an object lock or a legal hold keeps its file, whether living or dead. It passes
//!   both on only to another entry for the same key in the same directory. Only a purge with the cluster
//!   secret breaks a lock, and the date of an active lock can only be extended.
//! - **SH-32** A fitted span is placed with one block per drive, and so that it survives the loss of a
//!   failure domain if three domains accept blocks. Its parity is below the cluster's goal only if too few
//!   drives accept blocks, regardless of their free space. Only fitted spans are refitted.
//! - **SH-33** From level 5 on, an entry whose inode moves to another key or is undeleted records that fact
//!   and keeps its version state.
//! - **SH-34** A staged span joins only a file with the same cookie, at the end of that file, and with proofs
//!   for all its blocks. The span's own eden file releases the blocks in the same step.
//! - **SH-35** From level 6 on, w lists the files whose contents wait in inline spans. Their total size is
//!   recorded in M, and is at most 32 MiB. The contents are deleted only together with their file, or in the
//!   step that gives the file proven blocks of the same size and CRC.
//!
//! Totals (`tally`, [`totals`]):
//!
//! - **TO-1** The tally of a directory is the sum of its counted entries and its C rows. Unless the directory
//!   is still being counted, every unlocked living entry is counted, as is every dead entry that owns its
//!   target.
//! - **TO-2** If the totals in a C row are stale, then the row is awaited, an inode at or below its child is
//!   unpropagated, or a child below it is awaited. A reader that has listed H therefore knows which totals it
//!   can trust.
//! - **TO-3** A C row accepts a report only if the report is newer than the row's own and knows the row's
//!   entry.
//!
//! [`quota`] invariants:
//!
//! - **QU-1** A write that adds to a tree with a quota is logged only with credit. The registry grants credit
//!   while its last count of the tree, plus all credit that had not ended when that count began, stays under
//!   the quota's ceiling.
//! - **QU-2** A write is refused only on the basis of a count that began after the write was requested. A
//!   write that adds nothing needs no credit.
//! - **QU-3** A new registry leader counts no tree until the credit granted by its predecessors has ended.
//! - **QU-4** A quota refuses no queued change while the holder's reserve lasts. A holder that draws on the
//!   reserve is told to stop.
//! - **QU-5** Replicas know nothing about credit. They refuse an operation as busy if its charge is based on
//!   a row that has changed since.
//!
//! Areas (`areas`, `rights`, [`read_access`]):
//!
//! - **AR-1** No row lists an area that its inode is not in. A file with hard links is in the areas of all
//!   its names.
//! - **AR-2** Without a grant, a caller gets no listing (except as in AR-3), no file attributes and no
//!   contents, and can change nothing.
//! - **AR-3** A foreign directory shows a caller only the names that lead to the caller's areas. Every other
//!   name gets the same refusal, whether or not it exists.
//! - **AR-4** A lease is renewed only while its user may write everywhere that it has taken a lock, a write
//!   delegation or its key. The end of an unrelated grant does not end the lease.
//!
//! [`leases`] and delegations (holds):
//!
//! - **LE-1** Unless it is released or its key is changed, a lease ends no earlier than a full lifetime after
//!   its last renewal was sent, and a full lifetime after the leader that ends it began to lead.
//! - **LE-2** Nothing is written under an ended lease: a fenced publication either happens before its lock
//!   has another holder, or never happens.
//! - **LE-3** Conflicting locks never coexist. The numbers of grants and of keys only increase.
//! - **LE-4** Every lock, and every key with a lifetime, has a lease that lists it. The directory of a key
//!   exists. The M row counts all of them.
//! - **HO-1** Only the holder of a write delegation reads or changes the current names in the delegated
//!   directory.
//! - **HO-2** A queued operation is applied only while its lease lasts, and only if all earlier operations in
//!   its command were applied.
//! - **HO-9** Another client's write is proposed only after every read delegation on its directories has been
//!   recalled, and either the recall was acknowledged or the reader's lease (as it stood at the recall) has
//!   run out. No delegation on these directories is granted until the write is applied.
//! - **HO-10** The directories of a write include every directory in which it changes a living name, and the
//!   home directory of every inode whose attributes it changes.
//! - **HO-11** A new leader proposes no such write until every reader has dropped all delegations, or a
//!   reader lease lifetime has passed. A lease whose end has been proposed is never renewed.
//! - **HO-12** Read delegations delay a write by at most one reader lease lifetime, plus another one if the
//!   leader is new. That time starts again only if an earlier write makes it involve a further directory, as
//!   by moving its file. After a delay, no delegation on the directory is granted for 60 times as long.
//! - **LN-4** All names of a file with hard links lead to the same version. The file's anchor counts its
//!   links, and exists until the last of them is purged.
//!
//! GC-1 to GC-9 in `janitor/core` define what the collector may remove. This crate checks the parts of them
//! that a single shard can see (`removal`, `ops/collect`).
//!
//! Everything added to this crate after 0.3.0 is internal, unless `client/api.txt` lists it.

mod admit;
mod areas;
mod block_index;
pub mod check;
pub mod cluster;
mod context;
mod dead_edges;
mod departed;
mod eden;
mod edges;
mod fitting;
mod full_disk;
mod garbage;
mod gc_schedule;
pub mod holds;
mod horizon;
mod inherit;
pub mod inventory;
mod key_states;
pub mod leases;
pub mod level;
pub mod limited_purge;
mod links;
pub mod list;
mod list_ahead;
mod loans;
pub mod locked;
pub mod machine;
mod name_index;
pub mod object_lock;
mod ops;
mod past;
mod pieces;
mod placement;
mod places;
pub mod prepare;
mod publish;
pub mod quota;
pub mod read;
pub mod read_access;
pub mod read_mode;
mod removal;
mod reserved;
mod rights;
pub mod rotation;
pub mod schema;
pub mod settings;
pub mod shapes;
pub mod shared_holds;
mod sign;
mod span;
mod stored;
mod tally;
pub mod totals;
mod trees;
mod unchecked;
pub mod uncopied;
mod versions;
pub mod waiting;
pub mod walk;
mod xattrs;

pub use admit::{Admitted, admit};
pub use check::check;
pub use cluster::Cluster;
pub use full_disk::check_room;
pub use gc_schedule::list_due;
use leases::{keys, locks};
pub use machine::ShardMachine;
#[doc(hidden)]
pub use ops::skip_numbers::skipped_blocks;
pub use prepare::prepare;
pub use read::{expiry, read};
pub use read_mode::{instant, look, look_back, read_kind};
pub use sign::{sign, sign_blocks, sign_garbage};
pub use trees::weight;
pub use walk::walk;

// Re-exports under the names used in 0.3.0.
#[doc(hidden)]
pub use {read_access as sight, read_mode as look, totals::read as reports};
