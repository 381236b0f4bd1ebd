//! Calls for the other crates of EggsFS. They change with those crates, and no release promises them.

use crate::Client;
pub use crate::settings::exposure::Exposure;
pub use crate::totals::quota::MoveWithin;

/// Each module adds its own methods.
#[derive(Debug, Clone, Copy)]
pub struct Internal<'a>(pub &'a Client);
