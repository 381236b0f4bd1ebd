//! What the janitor decides: what to repair, check and move, in which order, and how fast.
//!
//! Pure: no sockets, no clock, no randomness; time is an argument. `janitor/` does what is decided here, the
//! simulation the same over a simulated network.
//!
//! Reading order: [`disks`] (what is known of disks), [`need`] (what a span needs), [`queue`] (in which
//! order), [`share`] (by which janitor), [`lost`] (when a disk is given up), [`gate`] (what may be given up
//! at all), [`risk`] (which files can lose no other), [`throttle`], [`scrub`], [`rebalance`], [`spread`] with
//! its [`passes`] and [`rounds`]; [`places`], [`ways`] and [`collect`] (what of the past goes), [`descent`]
//! (in which order), [`effort`] (how fast), [`backlog`] (how much that is), [`snapshots`] (which the janitor
//! makes); [`garbage`] (which loans end), [`marked`] (which versions get plain spans); [`totals`] (how they
//! reach the root); [`areas`] (how a tree is marked); [`expiry`] (which files are too old).
//!
//! Invariants, cited in asserts and tests:
//!
//! - **JA-1** A block is replaced only if it is lost or damaged, if its disk is being emptied or is fuller
//!   than the others, or if another block of its span is in the same failure domain. A disk that is away for
//!   a moment is no reason.
//! - **JA-2** Spans are repaired in this order: first those that can lose the fewest further blocks. Among
//!   equals, spans that have lost blocks come before spans whose disk is being emptied. Spans for which no
//!   disk had room come after all of these until other disks accept blocks, and spans that have lost too many
//!   blocks come last.
//! - **JA-3** A readable block is copied, and an unreadable one is rebuilt. A span that has lost more blocks
//!   than it has parity is reported, left as it is, and examined again when a disk comes back.
//! - **JA-4** By itself, the janitor gives up a disk only after it was away for the configured time, and
//!   never more than `--lost-max` at once, where a host that is away counts as one disk. If more are away,
//!   and these are several hosts or half of all disks, it gives up no disk, and reports that.
//! - **JA-5** The janitor's memory is bounded, whatever the size of the cluster: the least urgent spans are
//!   dropped when the queue is full, and found again later.
//! - **JA-6** In any period, the janitors together move at most the bytes that their rate allows for that
//!   period, and one burst each.
//! - **JA-7** Rebalancing terminates: a block moves only to a disk that stays emptier than the one it leaves,
//!   and never to a failure domain where more blocks of its span are than in the one it leaves.
//! - **JA-8** Spreading terminates: a block moves only to a failure domain that has at least two fewer blocks
//!   of its span than the one it leaves. So every move leaves fewer pairs of blocks that share a domain, and
//!   rebalancing adds no pairs. Or it moves to such a drive, without making a pair in a domain. Spans that
//!   need repair, or have blocks that are away, do not move.
//! - **JA-10** For any number of janitors, each span is in exactly one share. While shares change, work may
//!   wait or be done twice, and nothing else.
//! - **JA-11** A janitor calls a disk empty only if it has itself listed the disk's files of all shares in
//!   all shards, and none of them needs the disk.
//! - **JA-9** From level 3 on, spreading reads only files of shapes that the disks may improve, exposed ones
//!   first. It reads them again only if the disks certainly can, if another disk takes blocks, or if a pass
//!   has left something out.
//! - **JA-12** Garbage forgets a loan only after the lender's shard has ended it.
//! - **JA-13** The janitor restripes a marked version that is dead only if others borrow from it and it is
//!   the last marked one of its file.
//! - **JA-14** A restripe takes no redundancy from a version that the present policies of one of its needs
//!   ask for, and tiering drops none from the disks that a need other than an old name wants there. A need
//!   whose place is unknown asks for all that the version has.
//! - **JA-15** Each shard is collected and has its garbage erased by one janitor, and each file is tiered by
//!   one. While shares change, work may wait or be done twice, and nothing else. A collection job ends only
//!   when janitors have been through all shards since it began.
//! - **JA-16** Expiry unlinks a name only if it still leads to the inode that was due. The janitor reads the
//!   entry, the policy and the way from the root in the seconds before. It deletes nothing while collection
//!   is paused, or in the copy of a follower, and no file that a client has reported as open.
//! - **JA-17** A fitted span is coded again only so that it survives more, or as much in a wider stripe, or
//!   because a repair finds no drive for a block. Only then may it survive less than it was written for, and
//!   only if an admin has taken drives away.
//! - **JA-18** While users are busy, a janitor repairs one span at a time, for about half of the time. A span
//!   without a block to spare never waits for that.
//! - **JA-19** A janitor whose repairs are far slower than those of most others asks to be left without a
//!   share, until the repair ends.
//! - **JA-20** The janitor writes a disk off only if a span can then be rebuilt. It gives no span less parity
//!   than both its own and the target. It erases a block that no shard knows only if the block was on its
//!   disk before the shard was searched, and never in a cluster in doubt.
//!
//! Spans move to buckets, and trees are exported there:
//!
//! - **TI-1** A span loses its blocks on disks only after its object was proven, and never loses its last set
//!   of blocks.
//! - **TI-2** An object of a block service is erased only with a certificate, and never while a span names
//!   it.
//! - **TI-4** A finished round of an export leaves the bucket with the tree as it was at the round's instant.
//! - **TI-5** A janitor works on an export only within `TENURE` of a map that gives it the export. Its
//!   successor waits for longer than that.
//! - **TI-6** In a large directory, a round examines only files that are new, unfinished or have come of age.
//!   The others follow at a bounded rate. With an index, it lists only their names, until its agenda ends.
//!
//! Collection removes deleted files and old versions that no policy and no snapshot keeps any more:
//!
//! - **GC-1** A dead entry is removed only when no instant at which it was visible is kept: not by the policy
//!   of its directory, not by the policies of the places where that directory was, and not by a snapshot of
//!   one of them. An entry that died less than the cluster's grace (an hour) ago is never removed. GC-17 is
//!   the one exception for policies.
//! - **GC-2** The names of one inode are removed in the order in which it had them, and the inode with the
//!   last one. So what was moved stays readable at its old place. If people purge one of these names, the
//!   names before it no longer keep the inode.
//! - **GC-3** A removal records in the same command what can no longer be read: the whole directory before an
//!   instant, or the old versions of one name. Reading that is refused, and never answered with less.
//!   Instants of snapshots stay readable.
//! - **GC-4** The shard removes no entry that lives, is locked, or is held by a reader, whatever the
//!   collector asks for.
//! - **GC-5** A request to remove entries says when the snapshots were read. The shard removes only entries
//!   that had been dead for the grace at that time. New snapshots are of later instants, so the request is
//!   safe however late it arrives.
//! - **GC-6** Blocks are erased only after the metadata has given them up, by certificate and proof (SH-17).
//! - **GC-7** A deleted directory is removed after its last entry.
//! - **GC-8** Every step can be repeated, and a second pass finds nothing.
//! - **GC-9** A snapshot keeps its way from the root: the names through which its directory was reached at
//!   its instant, wherever that directory and those above it are now.
//! - **GC-10** The collector's effort doubles with every interval by which it is late, until it has caught up
//!   or works as hard as it can. It keeps that effort while its rounds need it. If it stays late, health says
//!   so.
//! - **GC-11** The round that finds the name of a deleted directory due also removes all that is due below
//!   it, from the bottom up, and then that name if the directory is empty.
//! - **GC-12** Neither a purge nor the collector removes a file that a client has reported as open, until the
//!   client releases it or has been silent for `IN_USE`.
//! - **GC-13** A purge spares what a snapshot, a hard link outside its path, or a former name outside the
//!   grants needs. For a user with grants the servers check this, and name nothing that the user cannot see.
//!   The client also spares what `publish` has replaced outside the path.
//! - **GC-14** A snapshot of "now" is either known to a purge, or has an instant at which all that the purge
//!   removes was dead. The registry's log orders the two.
//! - **GC-15** A regular look does not read a large directory again unless a name or a policy has changed, an
//!   entry is due, or a snapshot that kept one is gone.
//! - **GC-16** In a directory with an index, a regular look reads only names whose verdict may have changed
//!   since the last complete look. It judges each with all its deaths.
//! - **GC-17** A limit on history ends only retention, only below its directory, and only of entries that
//!   were made there. It takes the oldest deaths first, and no more of them than it must.
//! - **GC-18** The collector keeps a version for `noncurrent`, under any `versioning` above its present or
//!   former places. A regular look reads a large directory with such versions again only after a rest that
//!   grows with their number.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
pub mod lap;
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
pub mod throttle;
pub mod tiers;
pub mod totals;

pub use disks::{Disk, Disks, Presence};
pub use eggs_client_core::{needs, retention as places, snapshot_paths as ways};
pub use need::Need;
pub use queue::{NoRoom, Queue, SpanKey, Urgency};
pub use share::Share;
