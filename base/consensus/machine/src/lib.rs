//! The interface that a replicated state machine implements, and the ordered table that holds its state.
//!
//! A core (the deterministic part of a service) is a [`Machine`]: `apply(tx, time, command) -> outcome`. It
//! has no clock, randomness or IO of its own. It keeps all its state in an ordered [`Table`], and changes the
//! table only through a [`Tx`]. A `Tx` reads its own writes, and is committed as one [`Batch`] together with
//! the applied index and the state hash.
//!
//! [`group`] adds the parts that every group needs: exactly-once sessions and the group's clock. The
//! consensus host and the simulation both call [`group::apply`], so they run the same code.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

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
