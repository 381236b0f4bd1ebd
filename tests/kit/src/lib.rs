//! Test helpers shared by all crates: running a test in its own process, per-test homes and ports, and
//! servers that stand in for clouds. This crate depends on no other EggsFS crate.

mod alone;
mod buckets;
mod home;
mod ports;
mod proxy;

pub use alone::passed_alone;
pub use buckets::{BucketServer, Software};
pub use home::{Home, replace_environment};
pub use ports::{reserve_port, reserve_ports};
pub use proxy::{Fault, ProxiedRequest, Proxy};
