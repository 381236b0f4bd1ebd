//! The driver for the Container Storage Interface (CSI), through which Kubernetes makes and mounts volumes
//! (ADR 0071).
//!
//! One program has three roles. The [`controller`] makes and deletes volumes and snapshots. On each machine,
//! the [`node`] plugin answers the kubelet, and the [`mounter`] runs the mounts. All that a node learns of a
//! volume is in [`volume`].
//!
//! This library exists for the program and its tests. It promises no API.

pub mod controller;
pub mod grpc;
pub mod identity;
pub mod mounter;
pub mod node;
pub mod operator;
pub mod volume;

/// The messages of CSI.
pub use bpfman_csi::v1 as pb;
