//! What the tests of all crates share: how a test runs alone, its own home and ports, and servers that stand
//! in for clouds. It imports nothing of ours.

mod alone;
mod buckets;
mod home;
mod ports;
mod proxy;

pub use alone::passed_alone;
pub use buckets::{BucketServer, Software};
pub use home::{Home, replace_environment};
pub use ports::{reserve_port, reserve_ports};
pub use proxy::{Asked, Fault, Proxy};
