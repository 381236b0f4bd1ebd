//! The janitor's decision logic: what to repair, check and move, in which order, and how fast.
//!
//! This crate is pure: it uses no sockets, clock or randomness, and time is passed as an argument. `janitor/`
//! carries out the decisions, and the simulation does the same over a simulated network.
//!
//! Reading order: [`disks`] (disk state), [`need`] (what a span needs), [`queue`] (repair order), [`share`]
//! (which janitor does the work), [`lost`] (when a disk is written off), [`gate`] (what may be written off at
//! all), [`risk`] (which files cannot survive another disk loss), [`throttle`], [`scrub`], [`rebalance`],
//! [`spread`] with its [`passes`] and [`rounds`]; [`places`], [`ways`] and [`collect`] (which history is
//! removed), [`descent`] (in which order), [`effort`] (how fast), [`backlog`] (how much is due),
//! [`snapshots`] (which snapshots the janitor takes); [`garbage`] (which shared references end), [`marked`]
//! (which versions get plain spans); [`totals`] (how totals propagate to the root); [`areas`] (how a tree is
//! marked); [`expiry`] (which files are too old).
//!
//! Invariants, cited in asserts and tests:
//!
//! - **JA-1** A block is replaced only if it is lost or damaged, if its disk is being emptied or is fuller
//!   than the others, or if another block of its span is in the same failure domain. A briefly offline disk
//!   does not cause a replacement.
//! - **JA-2** Spans that can lose the fewest further blocks are repaired first. On a tie, spans that have
//!   lost blocks come before spans whose disk is being emptied. Spans for which no disk had free space come
//!   after all of these until other disks accept blocks, and spans that have lost too many blocks come last.
//! - **JA-3** A readable block is copied, and an unreadable one is rebuilt. A span that has lost more blocks
//!   than it has parity is reported, left as it is, and examined again when a disk comes back.
//! - **JA-4** The janitor writes off a disk automatically only after the disk has been offline for the
//!   configured time, and never more than `--lost-max` at once, where an offline host counts as one disk. If
//!   more are offline, and they make up several hosts or half of all disks, the janitor writes off no disk
//!   and reports the situation.
//! - **JA-5** The janitor's memory is bounded, whatever the size of the cluster: the least urgent spans are
//!   dropped when the queue is full, and found again later.
//! - **JA-6** In any period, the janitors together move at most the bytes that their rate allows for that
//!   period, plus one burst each.
//! - **JA-7** Rebalancing terminates: a block moves only to a disk that stays emptier than the one it leaves,
//!   and never to a failure domain that has more blocks of its span than the one it leaves.
//! - **JA-8** Spreading terminates: a block moves only to a failure domain that has at least two fewer blocks
//!   of its span than the one it leaves. Every move therefore leaves fewer pairs of blocks that share a
//!   domain, and rebalancing adds no pairs. A block may also move to a drive with at least two fewer blocks,
//!   if that creates no new pair in a domain. Spans that need repair, or have offline blocks, do not move.
//! - **JA-10** For any number of janitors, each span is in exactly one share. While shares change, the
//!   worst outcome is that work is delayed or done twice.
//! - **JA-11** A janitor declares a disk empty only if it has itself listed the disk's files of all shares in
//!   all shards, and none of them needs the disk.
//! - **JA-9** From level 3 on, spreading reads only files with shapes that the current disks may improve,
//!   exposed ones first. It reads them again only if the disks can certainly improve them, if another disk
//!   starts accepting blocks, or if a pass was incomplete.
//! - **JA-12** Garbage processing forgets a shared reference (a loan) only after the lender's shard has ended
//!   it.
//! - **JA-13** The janitor restripes a dead marked version only if other versions borrow from it and it is
//!   the last marked version of its file.
//! - **JA-14** A restripe never removes redundancy from a version that the current policies of one of its
//!   needs require. Tiering never drops a version from the disks if a need other than an old name wants it
//!   there. A need whose location is unknown requires everything that the version has.
//! - **JA-15** Each shard is collected and has its garbage erased by one janitor, and each file is tiered by
//!   one janitor. While shares change, the worst outcome is that work is delayed or done twice. A collection
//!   job ends only when janitors have processed all shards since it began.
//! - **JA-16** Expiry unlinks a name only if the name still points to the inode that was due. The janitor
//!   reads the entry, the policy and the path from the root in the seconds before. It deletes nothing while
//!   collection is paused or in a follower's copy, and it deletes no file that a client has reported as open.
//! - **JA-17** A fitted span is re-encoded only to survive more failures, to survive as many in a wider
//!   stripe, or because a repair finds no drive for a block. Only in the last case may it survive fewer
//!   failures than it was written for, and only if an admin has removed drives.
//! - **JA-18** While users are busy, a janitor repairs one span at a time, for about half of the time. A span
//!   with no redundancy left is never delayed by this.
//! - **JA-19** A janitor whose repairs are far slower than those of most others asks to have no share until
//!   the repair ends.
//! - **JA-20** The janitor writes a disk off only if a span can then be rebuilt. It never gives a span less
//!   parity than both its current parity and the target. It erases a block that no shard references only if
//!   the block was on its disk before the shard was searched, and never while the cluster's state is in
//!   doubt.
//!
//! Invariants for moving spans to buckets and exporting trees there:
//!
//! - **TI-1** A span loses its blocks on disks only after its object was proven, and never loses its last set
//!   of blocks.
//! - **TI-2** An object of a block service is erased only with a certificate, and never while a span
//!   references it.
//! - **TI-4** After a finished export round, the bucket contains the tree as it was at the round's instant.
//! - **TI-5** A janitor works on an export only within `TENURE` of a map that assigns it the export. Its
//!   successor waits for longer than that.
//! - **TI-6** In a large directory, a round examines only files that are new, unfinished or have reached the
//!   required age. The other files follow at a bounded rate. With an index, a round lists only the names of
//!   those files, until its agenda ends.
//!
//! Collection removes deleted files and old versions that no policy and no snapshot keeps any more:
//!
//! - **GC-1** A dead entry is removed only when no instant at which it was visible is kept: not by the policy
//!   of its directory, not by the policies of that directory's former locations, and not by a snapshot of one
//!   of them. An entry that died less than the cluster's grace period (an hour) ago is never removed. GC-17
//!   is the only exception for policies.
//! - **GC-2** The names of one inode are removed in the order in which it had them, and the inode is removed
//!   with the last one. A moved file therefore stays readable at its old location. If a user purges one of
//!   these names, the names before it no longer keep the inode.
//! - **GC-3** A removal records in the same command what can no longer be read: the whole directory before an
//!   instant, or the old versions of one name. Such reads are refused, and never return partial results.
//!   Instants of snapshots stay readable.
//! - **GC-4** The shard never removes an entry that is live, locked, or kept alive by a reader, whatever the
//!   collector requests.
//! - **GC-5** A request to remove entries states when the snapshots were read. The shard removes only entries
//!   that had been dead for the grace period at that time. New snapshots have later instants, so the request
//!   is safe however late it arrives.
//! - **GC-6** Blocks are erased only after the metadata has released them, by certificate and proof (SH-17).
//! - **GC-7** A deleted directory is removed after its last entry.
//! - **GC-8** Every step can be repeated, and a second pass finds nothing.
//! - **GC-9** A snapshot keeps its path from the root: the names through which its directory was reached at
//!   its instant, wherever that directory and its ancestors are now.
//! - **GC-10** The collector's effort doubles with every interval by which it is late, until it has caught up
//!   or reached its maximum. It keeps that effort while its rounds need it. If it stays late, the health
//!   report says so.
//! - **GC-11** The round that finds the name of a deleted directory due also removes everything that is due
//!   below it, from the bottom up, and then that name if the directory is empty.
//! - **GC-12** Neither a purge nor the collector removes a file that a client has reported as open, until the
//!   client releases it or has been silent for `IN_USE`.
//! - **GC-13** A purge spares whatever is needed by a snapshot, a hard link outside its path, or a former
//!   name outside the grants. For a user with grants the servers check this, and reveal no name that the user
//!   cannot see. The client also spares what `publish` has replaced outside the path.
//! - **GC-14** A snapshot of "now" is either known to a purge, or has an instant at which everything that the
//!   purge removes was dead. The registry's log orders the two.
//! - **GC-15** A regular scan does not read a large directory again unless a name or a policy has changed, an
//!   entry is due, or a snapshot that kept an entry is gone.
//! - **GC-16** In a directory with an index, a regular scan reads only names whose verdict may have changed
//!   since the last complete scan. It evaluates each name together with all of its dead entries.
//! - **GC-17** A history limit overrides only retention, only below its directory, and only for entries that
//!   were created there. It removes the entries that died first, and no more of them than necessary.
//! - **GC-18** The collector keeps a version for `noncurrent`, under any `versioning` above its current or
//!   former locations. A regular scan reads a large directory with such versions again only after a pause
//!   that grows with their number.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod areas;
pub mod backlog;
pub mod collect;
pub mod descent;
pub mod disks;
pub mod effort;
pub mod expiry;
pub mod exports;
pub mod garbage;
pub mod gate;
pub mod glance;
pub mod limits;
pub mod lost;
pub mod marked;
pub mod need;
pub mod parts;
pub mod passes;
pub mod queue;
pub mod rebalance;
pub mod refit;
pub mod risk;
pub mod rounds;
pub mod scrub;
pub mod settled;
pub mod share;
pub mod snapshots;
pub mod spread;
pub mod straggler;
pub mod throttle;
pub mod tiers;
pub mod totals;

pub use disks::{Disk, Disks, Presence};
pub use eggs_client_core::{history_space, needs, retention as places, snapshot_paths as ways};
pub use need::Need;
pub use queue::{NoRoom, Queue, SpanKey, Urgency};
pub use share::Share;
