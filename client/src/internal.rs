//! Calls for the other crates of EggsFS. They change with those crates, and no release promises them.

use crate::Client;

/// Each module adds its own methods.
#[derive(Debug, Clone, Copy)]
pub struct Internal<'a>(pub &'a Client);
