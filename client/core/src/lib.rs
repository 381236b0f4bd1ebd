//! How a client stores and reads files: in which blocks, where, what to do when one fails, and what a file borrows ([`pieces`]).
//! Also whom it asks to change directories
//! ([`single_shard`]), what policies and snapshots keep ([`retention`], [`snapshot_paths`]), what S3 sees of that ([`versions`]), and how `fsck` finds out what is wrong with
//! the tree of directories ([`edges`], [`ancestry`]).
//!
//! This crate is pure: it has no sockets, clock or randomness. The machines ([`read::ReadSpan`],
//! [`write::WriteSpan`]) say what to do next, and are told the result. `client/` drives them over the
//! network, the simulation over a simulated one.
//!
//! Invariants, cited in asserts, checkers and tests (`base/wire/core` has CL-10 to CL-12):
//!
//! - **CL-1** A reader gets only what was checked against a CRC of the metadata: cells when they come in, and
//!   rebuilt cells again after rebuilding.
//! - **CL-2** A span of (D, P) blocks can be read as long as every requested stripe has any D intact cells.
//! - **CL-3** A read fetches only cells of stripes that its range touches, and receives each cell at most once. It
//!   fetches parity cells only if a data cell does not arrive in time.
//! - **CL-4** A span is certified only with one proof for each of its blocks, each from the block service
//!   where the block was last placed.
//! - **CL-5** A block that could not be written is placed again without losing the others, a bounded number
//!   of times. The request names the services that failed, so that they are avoided.
//! - **CL-6** A span from the wire is used only after it was found to be sound: sizes within the limits, one
//!   CRC per cell, and blocks that can hold it. Hostile metadata causes an error, never a panic or a large
//!   allocation.
//! - **CL-7** The spans of a file follow each other without gap or overlap from 0 to its size.
//! - **CL-8** Padding is zeros, is part of the cells' CRCs, and is less than one [`layout::CELL_STEP`] per
//!   cell.
//! - **CL-9** A file gets its name only once all of its spans are certified. The shard makes sure of that; a
//!   writer asks for the name with or after the last certification, and never before.
//! - **CL-13** A fetch is late if it stalls longer than usual for its service, or more than twice as long as
//!   usual for the others. Then other blocks are fetched too. Such hedges cost at most a fixed share of the
//!   fetches, and a service that has lost to its hedge twice in a row is asked last for a while.
//! - **CL-14** If a file of a batch is refused or not delivered, only that file is affected, and it is
//!   handled like a single file.
//! - **CL-15** A file does not expire while its writer lives, however slow or silent the writer is. The file
//!   of a writer that was dropped is given up at once, unless it was left for another process to continue.
//! - **CL-16** If both a shard and the coordinator can do an operation, the client asks only one of them. It asks
//!   the other only after the shard's log has refused the operation: never after silence, nor after a refusal that
//!   is not in the log.
//! - **CL-52** `publish` removes nothing of the old tree until `PUBLISH_PAUSE` after it has marked its top.
//! - **LE-5** A holder relies on its lease for 4/5 of the lifetime from when it sent the last renewal that was answered. It does not give
//!   the lease back while a publication under it may still happen.
//! - **CL-20** A block whose host is silent goes elsewhere, if there is another place, and new spans avoid that host until it
//!   answers. A host is silent only if another one has answered a later probe, so busy disks and slow networks make none silent.
//! - **CL-21** Reserved places are written once. If that fails, the file is written as if nothing was reserved, but only after a request
//!   that may have linked them is known to have had no effect. Unused ones are given back after a pause.
//! - **CL-22** Time in which a host sends other answers does not make a fetch late. A block leaves a host that works only if its rest
//!   would take three times as long as all of it on the span's other hosts, and then only for a place or a narrower layout that the
//!   shard finds safe enough. Short blocks leave it only after a timeout, or once its late calls have taken two seconds longer than its punctual ones.
//! - **CL-30** Pieces from the wire are used only if together they have the size and CRC of their file. Offsets in the own spans of a
//!   file with pieces are never applied to the spans that it has after a restripe.
//! - **CL-31** The CRC of a piece follows from CRCs of the metadata and from checked cells. What a writer copies has that CRC, too.
//! - **CL-32** The pieces of a file, its lenders and the length of its chain are bounded, however many versions came before it.
//! - **CL-33** A writer lists a lender of another shard before it asks for the loan, and has the loan before a piece names the lender.
//! - **CL-34** Part of a cell is returned only if its CRC, with those that came for the rest of the cell, gives the CRC of the metadata. A part
//!   is rebuilt only from D + 1 such parts that agree with each other. Only a salvage accepts D parts, where no more are left.
//! - **CL-40** While all shards answer, a quota refuses only what grows, and only by a count that began after it was asked for.
//! - **CL-50** A client answers from a shared hold only while it trusts the lease, and only what the shard would answer.
//! - **CL-51** A reply is kept only if its directory was held from before the read, and no recall and no write of the client itself has
//!   come in between. After a write without an answer, the client gives up the lease that the write has named.
//! - **CA-1** Bytes of the host's cache or of a peer are used only if they pass the same CRCs as those of a disk.
//! - **CA-2** A slow, full or broken cache or peer costs a read one hedge, never an error.
//! - **CA-3** The cache exceeds its size by at most 4 MiB for each program that fills it.
//! - **CA-4** A cache serves only its own login, and sees no pass of the cluster.
//! - **HO-3** A client answers from a hold only while it trusts the lease, and every other request waits for the queued changes that it
//!   could see.
//! - **HO-4** While its lease lasts, a directory has a prefix of its queue. After that the rest is applied on conditions, and contents whose
//!   name another client has taken go to the dead map.
//! - **HO-5** A sync is answered after all that was queued before it is durable, or was reported as failed.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod ahead;
pub mod ancestry;
pub mod cache;
pub mod code;
pub mod crc;
pub mod edges;
pub mod encode;
pub mod fetch_queue;
pub mod holds;
pub mod keepalive;
pub mod laggards;
pub mod latency;
pub mod layout;
pub mod lease;
pub mod needs;
pub mod offline;
pub mod pace;
pub mod peers;
pub mod pieces;
pub mod quota;
pub mod read;
pub mod reservations;
pub mod retention;
pub mod shared_holds;
pub mod silence;
pub mod single_shard;
pub mod slow_host;
pub mod snapshot_paths;
pub mod span;
pub mod verify;
pub mod versions;
pub mod width;
pub mod write;

// The names of 0.2.0.
#[doc(hidden)]
pub use {ancestry as ways, keepalive as keep, single_shard as alone};
