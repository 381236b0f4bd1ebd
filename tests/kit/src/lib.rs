//! What the tests of all crates share: how a test skips or runs alone, and ports that stay its own. It imports nothing of ours.

mod alone;
mod ports;
mod skip;

pub use alone::passed_alone;
pub use ports::{reserve_port, reserve_ports};
pub use skip::skip;
