//! gRPC channels between daemons, tuned as the [server](crate::server) is.

use std::time::Duration;

use eggs_wire::Purpose;

use crate::secret::Secret;
use crate::server::{CONNECTION_WINDOW, FRAME_BYTES_MAX, STREAM_WINDOW};

pub use eggs_wire::{AddressError, Channel};

/// Connection settings between daemons. A connection is closed if the other host's kernel acknowledges
/// nothing for the sum of the two `ping` durations.
const BETWEEN_DAEMONS: Purpose = Purpose {
    stream_window: STREAM_WINDOW,
    connection_window: CONNECTION_WINDOW,
    frame_bytes_max: FRAME_BYTES_MAX,
    ping: [Duration::from_secs(1); 2],
    pings_idle: false,
};

/// Creates a channel to `address` ("host:port"). The channel connects on the first request, and reconnects
/// when the connection breaks. While it cannot connect, requests fail within a second or two. A slow or
/// frozen host keeps its connection for [`eggs_wire::SLOW_HOST_MAX`]. Without `secret`, the channel is not
/// encrypted.
///
/// # Errors
/// Fails only if `address` is invalid. Must be called within a tokio runtime.
pub fn connect(address: &str, secret: Option<&Secret>) -> Result<Channel, AddressError> {
    eggs_wire::connect_patiently(address, &BETWEEN_DAEMONS, secret.map(Secret::trust))
}
