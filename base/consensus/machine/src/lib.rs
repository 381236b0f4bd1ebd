//! What a replicated core implements, and the ordered table it writes.
//!
//! A core is a [`Machine`]: `apply(tx, time, command) -> outcome`, without a clock, randomness or IO of its
//! own. It keeps everything in an ordered [`Table`] and changes that only through a [`Tx`]. A `Tx` reads its
//! own writes, and becomes one [`Batch`] together with the applied index and the state hash.
//!
//! [`group`] adds what every group needs: exactly-once sessions and the group's clock. The consensus host and
//! the simulation both call [`group::apply`], so they run the same code.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod group;
pub mod hash;
pub mod machine;
pub mod memory;
#[cfg(feature = "sled")]
pub mod on_sled;
pub mod table;
pub mod tx;

pub use machine::{Machine, Outcome};
pub use memory::MemoryTable;
pub use table::{Batch, ByRef, Row, Table, TableError};
pub use tx::Tx;
