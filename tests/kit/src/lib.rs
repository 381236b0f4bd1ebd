//! What the tests of all crates share: how a test skips, and ports that stay its own. It imports nothing of ours.

mod ports;
mod skip;

pub use ports::{reserve_port, reserve_ports};
pub use skip::skip;
