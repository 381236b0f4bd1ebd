//! The metadata of one shard as a deterministic state machine.
//!
//! Reading order: [`schema`] (what is stored under which key), [`machine`] (commands in, answers out), `ops/`
//! (one file per operation), [`prepare`] (what the leader chooses before it logs), [`read`], [`list`] and
//! [`mod@walk`] (what changes nothing), [`read_mode`] (which replica answers them, and when), [`check`]
//! (fsck), [`level`] (what waits until all hosts are upgraded), [`shapes`] (how the spans are spread).
//!
//! Invariants, cited by [`check`] and the tests. `check` looks for LN-1 to LN-3, SH-1 to SH-10, SH-19, SH-20,
//! SH-22, SH-24 and SH-29 in the rows; the rest are about how states follow each other, and the tests hold
//! them.
//!
//! - **LN-1** Each piece lies within its file's own spans, or within a published file that has a loan for it,
//!   or is of zeros. A file with loans is not purged: it stays, nameless. So does every file with contents
//!   while its shard may have lost loans.
//! - **LN-2** A loan is returned only after its borrower has expired, was purged, or is published without
//!   pieces of the lender. Until then a file of the borrower's shard lists it. Only a late `Lend` leaves a
//!   loan that nothing lists, and fsck returns that.
//! - **LN-3** The pieces of a file cover it and have together its CRC. Lenders are published before their
//!   borrowers, and a published file gets no pieces, so borrowing makes no cycle.
//! - **SH-1** Every row has a known tag, a well-formed key and a value that decodes.
//! - **SH-2** The directory of every edge, living or dead, exists on this shard (removed ones do).
//! - **SH-3** The target of a living edge, or of a dead one that owns it, exists when its inode belongs to
//!   this shard. A living edge never leads to a file in writing.
//! - **SH-4** A removed directory has no living edges; the root is never removed and owns itself.
//! - **SH-5** The intervals `[created_at, died_at)` of one name do not overlap; the living one comes last. An
//!   interval is empty only if one command has published and unlinked the file, from level 3 on.
//! - **SH-6** A file is published (F) or in writing (E), never both; every span belongs to one.
//! - **SH-7** The spans of a file begin at 0, leave no gap, sum to its size and have together its CRC; a file
//!   with pieces has a second size and CRC for them. The pending span of a file in writing begins at its
//!   size; that of copies of blocks holds just these. An expired file lists the blocks that are not erased
//!   yet.
//! - **SH-8** B holds, for every block service and file, how many blocks of the file's spans are there, or
//!   how many of its deferred objects.
//! - **SH-9** Inodes and blocks made by this shard have ids below its counters; nothing in it is dated later
//!   than its clock.
//! - **SH-10** A lock on an edge or a directory is of a transaction whose step that locks it is remembered as
//!   done. What a shard does alone respects every lock and leaves none.
//! - **SH-11** A refused operation changes nothing. A refused step of the coordinator records the refusal,
//!   and changes nothing else.
//! - **SH-12** The past does not change: whenever it is read, a directory held the same entries at an
//!   instant, except for names that were purged or collected since. A group that has level 2 refuses what
//!   such names may be missing from.
//! - **SH-13** A coordinator's step runs once; repeated, it gives its first answer, and once its transaction
//!   has been forgotten everywhere it is refused.
//! - **SH-14** A span becomes part of a file only with the proofs of exactly its blocks.
//! - **SH-15** No command, read or listing makes the machine panic or fail, whatever its bytes. A level that
//!   the program does not know stops it before it applies anything.
//! - **SH-16** Of the edges that lead or led to an inode, one owns it: the living one, or the dead one marked
//!   so. While a coordinator's transaction changes which, that one is locked, or the transaction is not over.
//! - **SH-17** Leave to erase is given for the blocks of expired eden files only. What such a file lists
//!   never becomes part of a file again, and is listed until its erasure is proven or its block service is
//!   gone for good. From level 4 on, such a file says when it has expired, and a listing with a horizon gives
//!   no leave for later ones (BK-2).
//! - **SH-18** The contents of a published file never change. Its blocks do: by proven copies of the blocks
//!   that are there, or all at once by spans of the same size and CRC; in the same step the old ones are
//!   listed as garbage.
//! - **SH-19** The blocks of a span are on different block services.
//! - **SH-20** A holds former attributes of inodes of this shard, at most 16 for each inode. From level 4 on,
//!   earlier ones are archived in `a`, and stay while a snapshot has them or a new one could (GC-5). Every
//!   `x` and `g` row has its `a` row.
//! - **SH-21** What a group does depends on its rows alone: below level 2 a command has the effects and the
//!   rows that it had in 0.1.0, below level 3 those of 0.2.0, and only an entry of the group's own log raises
//!   the level.
//! - **SH-22** G lists every directory that has a time for the collector's next look, once each. K has
//!   instants of snapshots before the last death that was removed from the directory.
//! - **SH-23** A placeholder is a living edge to an empty or scratch file of its own shard. No instant shows
//!   it, it is never marked as thinned, and it leaves no dead edge. Its file goes in the step that replaces
//!   or unlinks it.
//! - **SH-24** N counts the spans of the files that counting has reached and that are published or have a
//!   writer, by their shapes under the failure domains in W, and by the domains that they cannot do without.
//!   U has the same numbers for each file, but for spans that are neither under-spread, nor fitted and
//!   narrow. P lists only directories with a policy of their own, and all of them that counting has reached.
//! - **SH-25** A leader reports counts only if they include all files and go by the failure domains of its
//!   map.
//! - **SH-26** From level 3 on, a shard alone collects a directory together with the dead edge that owns it,
//!   if the directory is removed, has no dead entries, and neither it nor the edge is locked.
//! - **SH-27** A reserved place is listed as garbage of its eden file until LinkEden makes it a block of a
//!   span. That needs a proof of the block's size and CRC, and a disk that the leader would still choose. No
//!   bucket has reserved places.
//! - **SH-28** From level 4 on, a large directory has an index. Each entry that was born or has died since
//!   then has its `b` or `d` row, and each such row has its entry.
//! - **SH-29** Only an entry that owns a regular file has a version state, from level 4 on. A living one is
//!   neither a delete marker nor dropped. A marker owns an empty file of its shard. No instant shows it, it
//!   is listed only on request, and it is never undeleted.
//! - **SH-30** A marker is added only to a key without an object. DropVersion changes no past instant, and
//!   leaves a key without an object, or revives a version, only if its writer has seen every death of the
//!   key.
//! - **SH-31** An entry with an object lock or a legal hold keeps its file, living or dead. It passes both on
//!   only to another entry of its key in its directory. Only a purge with the cluster secret breaks a lock,
//!   and the date of one that holds only rises.
//! - **SH-32** A fitted span is placed with one block on a drive, and so that it survives a failure domain if
//!   three take blocks. Its parity is below the cluster's goal only if too few drives take blocks, whatever
//!   room they have. Only a fitted span is refitted.
//! - **SH-33** From level 5 on, an entry whose inode goes to another key, or is undeleted, says so and keeps
//!   its state as a version.
//! - **SH-34** A span that was placed aside joins a file with the same cookie, at its end, and with the
//!   proofs of all its blocks. Its own eden file gives the blocks up in the same step.
//!
//! Of totals (`tally`, [`totals`]):
//!
//! - **TO-1** The tally of a directory is the sum of its counted entries and of its C rows. Unless the
//!   directory is still being counted, every unlocked living entry is counted, and every dead one that owns
//!   its target.
//! - **TO-2** If the totals in a C row are old, the row is awaited, or an inode at or below its child is
//!   unpropagated, or a child below it is awaited. So a reader that has listed H knows which totals it can
//!   believe.
//! - **TO-3** A C row takes only a report that is later than its own, and that knows its entry.
//!
//! Of [`quota`]s:
//!
//! - **QU-1** What adds to a tree with a quota is logged only with credit. The registry grants that while its
//!   last count of the tree, and all credit that had not ended when the count began, stay under the quota's
//!   ceiling.
//! - **QU-2** A write is refused only by a count that began after it was asked for. What adds nothing needs
//!   no credit.
//! - **QU-3** A new leader of the registry counts no tree before the credit of its predecessors has ended.
//! - **QU-4** A quota refuses no change from a queue while the holder's reserve lasts. A holder that draws on
//!   it is told to stop.
//! - **QU-5** Replicas do not know credit. They refuse as busy an operation whose charge rests on a row that
//!   has changed since.
//!
//! Of areas (`areas`, `rights`, [`read_access`]):
//!
//! - **AR-1** No row lists an area that its inode is not in. A file with hard links is in the areas of all
//!   its names.
//! - **AR-2** Without a grant, a caller gets no listing but that of AR-3, no attributes of a file and no
//!   contents, and changes nothing.
//! - **AR-3** A foreign directory shows a caller only the names that lead to its areas. Every other name gets
//!   one refusal, whether it exists or not.
//! - **AR-4** A lease is renewed only while its user may write wherever it has taken a lock, a hold or its
//!   key. The end of another grant does not end it.
//!
//! Of [`leases`]:
//!
//! - **LE-1** Unless it is given back or its key is changed, a lease ends only a whole lifetime after its
//!   last renewal was sent, and after the leader that ends it began to lead.
//! - **LE-2** Nothing is written under an ended lease: a fenced publication happens before its lock has
//!   another holder, or never.
//! - **LE-3** Conflicting locks never exist together. The numbers of grants and of keys only rise.
//! - **LE-4** Every lock, and every key with a lifetime, has a lease that lists it. The directory of a key
//!   exists. M counts them all.
//! - **HO-1** Only its holder reads or changes the present names of a held directory.
//! - **HO-2** An operation from a queue is applied only while its lease lasts, and only if all before it in
//!   its command were.
//! - **HO-9** A write of another client is proposed only after each shared hold on its directories was
//!   recalled, and that was acknowledged or the reader's lease, as it was at the recall, has run out. These
//!   directories are not granted until the write is applied.
//! - **HO-10** Those directories include all in which the write changes a living name, and the homes of all
//!   attributes that it changes.
//! - **HO-11** A new leader proposes no such write until each reader has dropped all holds, or a reader's
//!   lifetime has passed. A lease whose end was proposed is never renewed.
//! - **HO-12** Shared holds delay a write by one lifetime of a reader's lease at most, and by another one if
//!   the leader is new. After a delay, the directory is not granted for 60 times as long.
//! - **LN-4** All names of a file with hard links lead to the same version. Its anchor counts its links, and
//!   stays until the last of them is purged.
//!
//! What the collector may remove is said by GC-1 to GC-9 in `janitor/core`. This crate checks what one shard
//! can see of them (`removal`, `ops/collect`).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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

// The names of 0.3.0.
#[doc(hidden)]
pub use {read_access as sight, read_mode as look, totals::read as reports};
