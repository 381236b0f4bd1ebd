//! Calls of gRPC with one request and one reply, over a Unix socket.
//!
//! The package with the messages of CSI has stubs only for an older tonic. So ours carries plain bytes here,
//! and a call is named by its path, such as `/csi.v1.Identity/Probe`.

mod authority;
mod caller;
mod codec;
mod server;

pub use caller::Caller;
pub use prost::Message;
pub use server::{Routes, bind, serve};
pub use tonic::{Code, Status};
