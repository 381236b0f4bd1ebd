//! The Container Storage Interface (CSI) driver, through which Kubernetes creates and mounts volumes (ADR
//! 0071).
//!
//! One program has three roles. The [`controller`] creates and deletes volumes and snapshots. On each
//! machine, the [`node`] plugin serves the kubelet, and the [`mounter`] runs the mounts. The volume
//! information that is passed to nodes is defined in [`volume`].
//!
//! This library exists for the program and its tests, and has no stable API.

pub mod controller;
pub mod grpc;
pub mod identity;
pub mod mounter;
pub mod node;
pub mod operator;
pub mod volume;

/// The CSI message types.
pub use bpfman_csi::v1 as pb;
