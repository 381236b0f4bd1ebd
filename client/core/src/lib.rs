//! The decision logic of the client. It determines how files are stored and read: in which blocks, where,
//! what to do when a block fails, and which ranges a file borrows ([`pieces`]). It also decides whether a
//! shard or the coordinator changes directories ([`single_shard`]), what policies and snapshots keep
//! ([`retention`], [`snapshot_paths`]), how S3 sees that history ([`versions`]), and how `fsck` finds errors
//! in the directory tree ([`edges`], [`ancestry`]).
//!
//! This crate is pure: it has no sockets, clock or randomness. Its state machines ([`read::ReadSpan`],
//! [`write::WriteSpan`]) return the next action, and are fed its result. `client/` drives them over the real
//! network, and the simulation over a simulated one.
//!
//! Invariants, cited in asserts, checkers and tests (`base/wire/core` has CL-10 to CL-12):
//!
//! - **CL-1** A reader gets only data that was checked against a CRC from the metadata. Cells are checked on
//!   arrival, and rebuilt cells are checked again after rebuilding.
//! - **CL-2** A span of (D, P) blocks can be read as long as every requested stripe has any D intact cells.
//! - **CL-3** A read fetches only cells of stripes that its range touches, and receives each cell at most
//!   once. It fetches parity cells only if a data cell does not arrive in time.
//! - **CL-4** A span is certified only with one proof for each of its blocks, each from the block service
//!   where the block was last placed.
//! - **CL-5** A block that could not be written is placed again without losing the other blocks, a bounded
//!   number of times. The request names the services that failed, so that they are avoided.
//! - **CL-6** A span from the wire is used only after it has been validated: its sizes are within the limits,
//!   there is one CRC per cell, and its blocks can hold it. Hostile metadata causes an error, never a panic
//!   or a large allocation.
//! - **CL-7** The spans of a file follow each other without gap or overlap from 0 to its size.
//! - **CL-8** Padding is zeros, is included in the cells' CRCs, and is less than one [`layout::CELL_STEP`]
//!   per cell.
//! - **CL-9** A file gets its name only once all of its spans are certified. The shard enforces this. A
//!   writer requests the name together with or after the last certification, and never before.
//! - **CL-13** A fetch is late if it stalls for longer than is usual for its service, or for more than twice
//!   as long as is usual for the other services. Other blocks are then fetched too. These hedges cost at most
//!   a fixed share of the fetches, and a service that has lost to its hedge twice in a row is asked last for
//!   a while.
//! - **CL-14** If a file in a batch is rejected or not delivered, only that file is affected, and it is
//!   handled like a single file.
//! - **CL-15** A file does not expire while its writer is alive, however slow or idle the writer is. The file
//!   of a dropped writer is abandoned immediately, unless it was left for another process to continue.
//! - **CL-16** If both a shard and the coordinator can perform an operation, the client asks only one of
//!   them. It asks the other only after the shard's log has rejected the operation: never after a missing
//!   reply, nor after a rejection that is not in the log.
//! - **CL-52** `publish` removes nothing from the old tree until `PUBLISH_PAUSE` after it has marked the
//!   tree's top directory.
//! - **LE-5** A holder relies on its lease for 4/5 of the lifetime, counted from when it sent the last
//!   renewal that was acknowledged. It does not release the lease while a publication under that lease may
//!   still happen.
//! - **CL-20** A block whose host is unresponsive is placed elsewhere if possible, and new spans avoid that
//!   host until it responds. A host counts as unresponsive only if another host has answered a later probe,
//!   so busy disks and slow networks do not make any host count as unresponsive.
//! - **CL-21** Reserved places are written once. If that fails, the file is written as if nothing had been
//!   reserved, but only after any request that may have linked the places is known to have had no effect.
//!   Unused places are released after a pause.
//! - **CL-22** Time during which a host sends other replies does not make a fetch late. A block is moved away
//!   from a working host only if its remainder would take three times as long as the whole block on the
//!   span's other hosts, and then only to a place or a narrower layout that the shard considers safe enough.
//!   Short blocks are moved away only after a timeout, or once the host's late calls have taken two seconds
//!   longer than its punctual calls.
//! - **CL-30** Pieces from the wire are used only if together they have the size and CRC of their file.
//!   Offsets into the own spans of a file with pieces are never applied to the spans that it has after a
//!   restripe.
//! - **CL-31** The CRC of a piece is derived from CRCs in the metadata and from checked cells. Data that a
//!   writer copies has that CRC too.
//! - **CL-32** The number of a file's pieces, the number of its lenders and the length of its chain are
//!   bounded, however many versions came before it.
//! - **CL-33** A writer lists a lender on another shard before it requests the loan, and has the loan before
//!   a piece refers to the lender.
//! - **CL-34** Part of a cell is returned only if its CRC, combined with the CRCs received for the rest of
//!   the cell, matches the CRC in the metadata. A part is rebuilt only from D + 1 such parts that agree with
//!   each other. Only a salvage accepts D parts, when no more are left.
//! - **CL-40** While all shards respond, a quota rejects only changes that increase usage, and only on the
//!   basis of a count that began after the change was requested.
//! - **CL-50** A client answers from a shared hold (read delegation) only while it trusts the lease, and
//!   gives only the answers that the shard would give.
//! - **CL-51** A reply is cached only if its directory was held since before the read, and no recall and no
//!   write by the client itself has happened in between. After a write that got no reply, the client abandons
//!   the lease that the write named.
//! - **CA-1** Bytes from the host's cache or from a peer are used only if they pass the same CRC checks as
//!   bytes from a disk.
//! - **CA-2** A slow, full or broken cache or peer costs a read one hedge, never an error.
//! - **CA-3** The cache exceeds its size by at most 4 MiB for each program that fills it.
//! - **CA-4** A cache serves only its own login, and never sees a pass (access token) of the cluster.
//! - **HO-3** A client answers from a hold (write delegation) only while it trusts the lease, and every other
//!   request waits for the queued changes that it could see.
//! - **HO-4** While its lease lasts, a directory contains a prefix of its queue of changes. Afterwards, the
//!   remaining changes are applied conditionally, and contents whose name another client has taken go to the
//!   dead map.
//! - **HO-5** A sync completes only after everything that was queued before it is durable, or was reported as
//!   failed.
//! - **HO-13** A client with a journal acknowledges a deferred change only once the change is in the journal's
//!   file or has left its queue.
//! - **HO-14** A change in a journal is applied at most once, however often processes die. If the journal is
//!   intact and recent, the next process applies the change or reports its failure.
//!
//! Items that this crate has added after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod ahead;
pub mod ancestry;
pub mod cache;
pub mod code;
pub mod crc;
pub mod edges;
pub mod encode;
pub mod fanout;
pub mod fetch_queue;
pub mod history_space;
pub mod holds;
pub mod keepalive;
pub mod latency;
pub mod layout;
pub mod lease;
pub mod needs;
pub mod offline;
pub mod peers;
pub mod pieces;
pub mod quota;
pub mod read;
pub mod reply_times;
pub mod reservations;
pub mod retention;
pub mod shared_holds;
pub mod silence;
pub mod single_shard;
pub mod slow_hosts;
pub mod snapshot_paths;
pub mod span;
pub mod verify;
pub mod versions;
pub mod waiting;
pub mod width;
pub mod write;

// Aliases for the module names of 0.2.0.
#[doc(hidden)]
pub use {ancestry as ways, keepalive as keep, single_shard as alone};
