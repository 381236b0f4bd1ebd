//! Reports on the state and problems of an EggsFS cluster, and operations that change its hosts, disks and
//! replicas. This crate implements `eggsctl status`, `doctor`, `drain`, `disk` and `shard`, and prints
//! nothing itself.
//!
//! ```no_run
//! # async fn example(client: &eggs_client::Client) -> eggs_report::Result<()> {
//! use eggs_report::{Doctor, Kind, Status, heard_map};
//! let status = Status::of(client.cluster_id(), &heard_map(client).await?);
//! println!("{}; can lose {}", status.health, status.can_lose.text);
//! let diagnosis = Doctor::new(client).run().await?;
//! let is_full = diagnosis.problems.iter().any(|finding| finding.kind == Kind::NearlyFull);
//! # Ok(()) }
//! ```

mod backup;
pub mod disks;
pub mod doctor;
pub mod doubts;
mod drain;
mod error;
mod health;
mod replicas;
mod risks;
mod stop;
mod top;
mod wait;

pub use backup::BackupBucket;
pub use doctor::{Diagnosis, Doctor, Finding};
pub use drain::{BeforeRemoval, LeftOnHost, drain_disks, drain_host, drain_risks};
pub use eggs_report_core::*;
pub use error::{Error, Result};
pub use health::{check_health, heard_map, old_policies};
pub use replicas::{Goal, ReplicaChange};
pub use risks::{
    FlagChange, cost_of_losses, is_root_served, later_cost_of_losses, risk_of_losses, root_policies,
};
pub use stop::obstacle_to_stop;
pub use top::Top;
pub use wait::Wait;
