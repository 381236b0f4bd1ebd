//! Unary gRPC calls over a Unix socket.
//!
//! The crate with the CSI messages has stubs only for an older version of tonic. This module therefore passes
//! plain bytes through our tonic, and identifies a call by its path, such as `/csi.v1.Identity/Probe`.

mod authority;
mod caller;
mod codec;
mod server;

pub use caller::UnixGrpcClient;
pub use prost::Message;
pub use server::{GrpcRoutes, bind, serve};
pub use tonic::{Code, Status};
