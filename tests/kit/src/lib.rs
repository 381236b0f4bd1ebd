//! What the tests of all crates share: how a test skips or runs alone, ports that stay its own, and servers that stand in for clouds. It
//! imports nothing of ours.

mod alone;
mod buckets;
mod ports;
mod proxy;
mod skip;

pub use alone::passed_alone;
pub use buckets::{BucketServer, Software};
pub use ports::{reserve_port, reserve_ports};
pub use proxy::{Asked, Fault, Proxy};
pub use skip::skip;
